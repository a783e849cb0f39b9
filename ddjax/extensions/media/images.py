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
from ddjax.data.preprocessing.resizing import SMALLER_IMAGES
from ddjax.errors import InputError

_PROBED = 32  # files whose headers are read before any image is decoded
_SMALL = 40 * 40  # pixels; smaller images take most of their time in Python, for whose lock threads would only compete
_ORIENTED_BY = {"exif", "xmp", "XML:com.adobe.xmp", "Raw profile type exif"}  # keys of `Image.info`


def decode_images(
    files: Any,
    path: str,
    mode: str = "",
    size: tuple[int, ...] = (),
    default_size: int = 32,
    aligns: bool = True,
    dtype: str = "",
) -> tuple[np.ndarray, tuple[str, ...]]:
    """Decode images into one array, `[M, height, width]` or `[M, height, width, 3]`.

    Also return notes for the user. Photos are rotated upright according to their EXIF orientation. Transparent parts
    become white. Resizing is bilinear with antialiasing, and crops nothing.

    Args:
      files: `M` paths or open files.
      path: source of the images, for use in error messages.
      mode: `L` (greyscale) or `RGB`; empty to use greyscale only if every image is greyscale.
      size: height and width of the result; empty to keep the size that all images share.
      default_size: height and width if `size` is empty and the images differ in size.
      aligns: whether resizing leaves out the padding that the fast decoding of a JPEG file adds.
      dtype: `uint8` or `uint16`; with any other value, the result has 16 bits if any image has.

    Raises:
      InputError: an image is unreadable or has other values than 0 to 65,535, or memory is too small.
    """
    count = len(files)
    headers = [_read_header(file) for file in files[:: count // _PROBED + 1]]
    sizes = {stored_size for stored_size, _ in headers}
    has_colour = mode == "RGB" or (not mode and any(not _is_grey(stored) for _, stored in headers))

    def decode_mixed_sizes() -> tuple[np.ndarray, tuple[str, ...]]:
        x, notes = decode_images(files, path, mode, (default_size, default_size), aligns=aligns, dtype=dtype)
        return x, (f"the images differ in size, so all get {default_size}×{default_size} pixels (--image_size)", *notes)

    if not size and len(sizes) > 1:
        return decode_mixed_sizes()
    shape = (count, *(size or max(sizes)))
    check_memory(path, math.prod(shape) * (3 if has_colour else 1), SMALLER_IMAGES)
    x = np.empty((*shape, 3) if has_colour else shape, np.uint16 if dtype == "uint16" else np.uint8)
    transparent = 0
    threads = 1 if max(map(math.prod, sizes)) < _SMALL else 0
    images = map_files(partial(_decode_image, mode, size, aligns), files, "decoding images", threads)
    with contextlib.closing(images):
        for row, (pixels, is_transparent) in enumerate(images):
            if pixels.shape[:2] != shape[1:]:
                break
            if pixels.ndim == x.ndim:  # all images before this one are grey
                check_memory(path, 3 * x.nbytes, SMALLER_IMAGES)
                x = np.repeat(x[..., None], 3, -1)
            if pixels.itemsize > x.itemsize and dtype != "uint8":
                check_memory(path, 2 * x.nbytes, SMALLER_IMAGES)
                x = _convert_depth(x, pixels.dtype)
            pixels = _convert_depth(pixels, x.dtype)
            x[row] = pixels if pixels.ndim == x.ndim - 1 else pixels[..., None]
            transparent += is_transparent
        else:
            note = f"{transparent} of {count} images have transparent parts, which become white"
            return x, (note,) if transparent else ()
    return decode_mixed_sizes()


def _is_grey(mode: str) -> bool:
    return mode in ("1", "L", "LA") or mode[0] in "IF"


def _convert_depth(pixels: np.ndarray, dtype: np.dtype) -> np.ndarray:
    """Convert between 8 and 16 bits, so that white stays white."""
    if pixels.dtype == dtype:
        return pixels
    return (pixels >> 8).astype(dtype) if dtype == np.uint8 else pixels * np.uint16(257)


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


def _decode_image(mode: str, size: tuple[int, ...], aligns: bool, file: Any) -> tuple[np.ndarray, bool]:
    """Return the pixels of an image, and whether it has transparent parts."""
    with _open_image(file) as image:
        if image.mode[0] in "IF":
            return _decode_deep_image(image, size, file), False
        mode = mode or ("L" if _is_grey(image.mode) else "RGB")
        # JPEG then decodes only the coarse coefficients, and the last row and column may lie partly outside the box.
        draft = image.draft(None, (max(size), max(size))) if size else None
        image.load()
        if aligns and draft and draft[1][2:] != image.size:
            return np.asarray(_turn_upright(_resize_box(image.convert(mode), draft[1], size))), False
        upright = _turn_upright(image)
        opaque = _on_white(upright)
        result = opaque if opaque.mode == mode else opaque.convert(mode)
        if size:
            result = result.resize((size[1], size[0]), Image.Resampling.BILINEAR)
        return np.asarray(result), opaque is not upright


def _decode_deep_image(image: Image.Image, size: tuple[int, ...], file: Any) -> np.ndarray:
    """Return the pixels of a grey image with more than 8 bits, as uint16."""
    pixels = np.asarray(_turn_upright(image))
    if pixels.dtype.kind == "f" or not 0 <= pixels.min() <= pixels.max() < 2**16:
        raise InputError(
            f"{file} has other values than whole numbers from 0 to 65,535 (Pillow's mode {image.mode}); save the "
            "images in a .npz file"
        )
    if size:
        resized = Image.fromarray(pixels.astype(np.float32)).resize((size[1], size[0]), Image.Resampling.BILINEAR)
        pixels = np.asarray(resized).round()
    return pixels.astype(np.uint16)


def _resize_box(image: Image.Image, box: tuple[float, float, float, float], size: tuple[int, ...]) -> Image.Image:
    """Resize a part of an image that is not yet upright, so that it has this height and width once it is."""
    is_sideways = image.getexif().get(ExifTags.Base.Orientation, 1) in (5, 6, 7, 8)
    return image.resize((size[0], size[1]) if is_sideways else (size[1], size[0]), Image.Resampling.BILINEAR, box)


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
