"""Decoding of image files."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from ddjax.data.limits import check_memory
from ddjax.errors import InputError

if TYPE_CHECKING:
    from PIL import Image


def decode_images(files: Sequence[Any], path: str, mode: str = "") -> tuple[np.ndarray, tuple[str, ...]]:
    """Decode images into one uint8 array, `[M, height, width]` or `[M, height, width, 3]`.

    Also return notes for the user. Photos are rotated upright according to their EXIF orientation. Transparent parts
    become white.

    Args:
      files: `M` paths or open files.
      path: source of the images, for use in error messages.
      mode: `L` (greyscale) or `RGB`; empty to use greyscale only if every image is greyscale.

    Raises:
      InputError: an image is unreadable or has over 8 bits per value, the sizes differ, or memory is too small.
    """
    from PIL import ExifTags, Image, ImageOps

    count = len(files)
    transparent = 0
    x = np.empty((count, 0, 0), np.uint8)
    for row, file in enumerate(files):
        try:
            with Image.open(file) as opened:
                if not row:
                    check_memory(path, count * opened.width * opened.height * min(3, len(opened.getbands())))
                turned = opened.getexif().get(ExifTags.Base.Orientation, 1) != 1
                image: Any = ImageOps.exif_transpose(opened) if turned else opened
                (width, height), stored = image.size, image.mode
                if not row:
                    x = np.empty((count, height, width, *((3,) if mode == "RGB" else ())), np.uint8)
                if (height, width) != x.shape[1:3]:
                    first, second = (Path(str(name)).name for name in (files[0], file))
                    raise InputError(
                        f"{path}: images have different sizes, {x.shape[2]}×{x.shape[1]} in {first} and "
                        f"{width}×{height} in {second}; resize all images to the same size"
                    )
                if stored[0] in "IF":
                    raise InputError(
                        f"{file} has more than 8 bits per value (Pillow's mode {stored}); save it with 8 bits, or save "
                        "the images in a .npz file"
                    )
                if not mode and x.ndim == 3 and stored not in ("1", "L", "LA"):
                    x = np.repeat(x[..., None], 3, -1)  # all images before this one are grey
                flat = _on_white(image)
                if flat is not image:
                    transparent += 1
                kind = "L" if x.ndim == 3 else "RGB"
                x[row] = np.asarray(flat if flat.mode == kind else flat.convert(kind))
        except InputError:
            raise
        except (OSError, ValueError, SyntaxError, Image.DecompressionBombError) as error:
            raise InputError(f"{file} is not a readable image: {error}") from None
    return x, (f"{transparent} of {count} images have transparent parts, which become white",) if transparent else ()


def _on_white(image: "Image.Image") -> "Image.Image":
    """Composite an image onto a white background; return it unchanged if it has no transparent part."""
    from PIL import Image

    if image.mode not in ("LA", "PA", "RGBA") and "transparency" not in image.info:
        return image
    layer = image.convert("RGBA")
    if layer.getchannel("A").getextrema() == (255, 255):
        return image
    return Image.alpha_composite(Image.new("RGBA", image.size, "white"), layer)
