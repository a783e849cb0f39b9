"""Decoding of image files."""

import contextlib
import io
import math
from collections.abc import Iterator
from functools import partial
from typing import Any

import numpy as np
from PIL import ExifTags, Image, ImageOps

from ddjax.data.limits import check_memory
from ddjax.data.preprocessing.parallel import map_files
from ddjax.errors import InputError

SMALLER_IMAGES = "set a smaller --image_size, or use fewer images"
_PROBED = 32  # files whose headers are read before any image is decoded
_SMALL = 40 * 40  # pixels; smaller images take most of their time in Python, for whose lock threads would only compete
_GREY_MODES = ("1", "L", "LA")
_ORIENTED_BY = {"exif", "xmp", "XML:com.adobe.xmp", "Raw profile type exif"}  # keys of `Image.info`


def decode_images(
    files: Any, path: str, mode: str = "", size: tuple[int, ...] = (), default_size: int = 32
) -> tuple[np.ndarray, tuple[str, ...]]:
    """Decode images into one uint8 array, `[M, height, width]` or `[M, height, width, 3]`.

    Also return notes for the user. Photos are rotated upright according to their EXIF orientation. Transparent parts
    become white. Resizing is bilinear with antialiasing, and crops nothing.

    Args:
      files: `M` paths or open files.
      path: source of the images, for use in error messages.
      mode: `L` (greyscale) or `RGB`; empty to use greyscale only if every image is greyscale.
      size: height and width of the result; empty to keep the size that all images share.
      default_size: height and width if `size` is empty and the images differ in size.

    Raises:
      InputError: an image is unreadable or has over 8 bits per value, or memory is too small.
    """
    count = len(files)
    headers = [_read_header(file) for file in files[:: count // _PROBED + 1]]
    sizes = {stored_size for stored_size, _ in headers}
    has_colour = mode == "RGB" or (not mode and any(stored not in _GREY_MODES for _, stored in headers))

    def decode_mixed_sizes() -> tuple[np.ndarray, tuple[str, ...]]:
        x, notes = decode_images(files, path, mode, (default_size, default_size))
        return x, (f"the images differ in size, so all get {default_size}×{default_size} pixels (--image_size)", *notes)

    if not size and len(sizes) > 1:
        return decode_mixed_sizes()
    shape = (count, *(size or max(sizes)))
    check_memory(path, math.prod(shape) * (3 if has_colour else 1), SMALLER_IMAGES)
    x = np.empty((*shape, 3) if has_colour else shape, np.uint8)
    transparent = 0
    threads = 1 if max(map(math.prod, sizes)) < _SMALL else 0
    images = map_files(partial(_decode_image, mode, size), files, "decoding images", threads)
    with contextlib.closing(images):
        for row, (pixels, is_transparent) in enumerate(images):
            if pixels.shape[:2] != shape[1:]:
                break
            if pixels.ndim == x.ndim:  # all images before this one are grey
                check_memory(path, 3 * x.nbytes, SMALLER_IMAGES)
                x = np.repeat(x[..., None], 3, -1)
            x[row] = pixels if pixels.ndim == x.ndim - 1 else pixels[..., None]
            transparent += is_transparent
        else:
            note = f"{transparent} of {count} images have transparent parts, which become white"
            return x, (note,) if transparent else ()
    return decode_mixed_sizes()


@contextlib.contextmanager
def _open_image(file: Any) -> Iterator[Image.Image]:

    try:
        # The threads of a sweep may share a file in memory, so each gets its own position in it.
        with Image.open(io.BytesIO(file.getvalue()) if isinstance(file, io.BytesIO) else file) as image:
            yield image
    except InputError:
        raise
    except (OSError, ValueError, SyntaxError, Image.DecompressionBombError) as error:
        reason = "its format is unknown" if isinstance(error, Image.UnidentifiedImageError) else error
        raise InputError(f"{file} is not a readable image: {reason}") from None


def _read_header(file: Any) -> tuple[tuple[int, int], str]:
    """Return the height and the width of an upright image, and its mode."""
    with _open_image(file) as image:
        upright = _turn_upright(image)
        return (upright.height, upright.width), upright.mode


def _decode_image(mode: str, size: tuple[int, ...], file: Any) -> tuple[np.ndarray, bool]:
    """Return the pixels of an image, and whether it has transparent parts."""
    with _open_image(file) as image:
        if image.mode[0] in "IF":
            raise InputError(
                f"{file} has more than 8 bits per value (Pillow's mode {image.mode}); save it with 8 bits, or save "
                "the images in a .npz file"
            )
        mode = mode or ("L" if image.mode in _GREY_MODES else "RGB")
        if size:
            image.draft(None, (max(size), max(size)))  # JPEG then decodes only the coarse coefficients
        image.load()
        upright = _turn_upright(image)
        opaque = _on_white(upright)
        result = opaque if opaque.mode == mode else opaque.convert(mode)
        if size:
            result = result.resize((size[1], size[0]), Image.Resampling.BILINEAR)
        return np.asarray(result), opaque is not upright


def _turn_upright(image: Image.Image) -> Any:
    if image.format in ("JPEG", "PNG") and _ORIENTED_BY.isdisjoint(image.info):  # which is quick to see
        return image

    return ImageOps.exif_transpose(image) if image.getexif().get(ExifTags.Base.Orientation, 1) != 1 else image


def _on_white(image: Image.Image) -> Image.Image:
    """Composite an image onto a white background; return it unchanged if it has no transparent part."""
    if image.mode not in ("LA", "PA", "RGBA") and "transparency" not in image.info:
        return image
    layer = image.convert("RGBA")
    if layer.getchannel("A").getextrema() == (255, 255):
        return image
    return Image.alpha_composite(Image.new("RGBA", image.size, "white"), layer)
