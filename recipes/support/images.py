"""Load images in the formats that cameras, scanners and editors produce into one uint8 tensor."""

import logging
import unicodedata
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decent_opt.errors import ConfigError
from decent_opt.recipes.support.files import is_data
from decent_opt.recipes.support.tables import load_split
from decent_opt.recipes.support.workers import world

logger = logging.getLogger(__name__)

Example = tuple[str, Any, int]  # (source, Pillow image, class index)


def class_folders(folder: Path) -> list[tuple[str, Path]]:
    """Return (class name, folder) for each subfolder. Names are in NFC, because macOS stores accents decomposed."""
    found = sorted(path for path in folder.glob("*") if path.is_dir() and is_data(path))
    return [(unicodedata.normalize("NFC", path.name), path) for path in found]


def folder_examples(folder: Path, names: Sequence[str]) -> Iterator[Example]:
    """Yield the images of a folder that has one subfolder per class."""
    from PIL import Image

    folders = class_folders(folder)
    for number, name in enumerate(names):
        for file in sorted(file for found, path in folders if found == name for file in path.glob("*")):
            if is_data(file):
                try:
                    with Image.open(file) as image:
                        yield str(file), image, number
                except Exception as error:  # Pillow raises many types for corrupt or oversized files
                    hint = " Save it as JPEG." if file.suffix.lower() in (".heic", ".heif", ".avif") else ""
                    raise ConfigError(f"{file} is not a readable image ({error}).{hint}") from None


def hub_examples(name: str, split: str) -> tuple[Iterator[Example], Sequence[str]]:
    """Return the images of a dataset on the Hub, and its class names."""
    table = load_split(name, name, split)
    kinds = {type(kind).__name__: column for column, kind in reversed(table.features.items())}
    if not {"Image", "ClassLabel"} <= set(kinds):
        raise ConfigError(f"{name} must have an Image and a ClassLabel column, got {', '.join(table.features)}")
    image, label = kinds["Image"], kinds["ClassLabel"]
    if min(table[label], default=0) < 0:  # some datasets withhold their test labels
        raise ConfigError(f"{name}:{split} contains unlabeled images. Use a dataset whose splits are all labeled.")
    examples = ((f"row {number} of {name}:{split}", row[image], row[label]) for number, row in enumerate(table, 1))
    return examples, table.features[label].names


def read_images(examples: Iterable[Example], side: int, place: str) -> tuple[list[Any], Tensor]:
    """Decode images into arrays of equal size, and return them with their class indices.

    An array is uint8 of shape (height, width, 3), or float of shape (height, width) if the image has more than 8 bits.

    Args:
        examples: The images.
        side: Resize the images to side x side pixels. With 0, they must already have the same size.
        place: The source of the images, for error messages.

    Raises:
        ConfigError: If there are no images, their sizes differ, or one cannot be read.
    """
    arrays: list[Any] = []
    labels: list[int] = []
    others: list[str] = []
    for where, image, number in examples:
        try:
            if _pipeline_differs(image):
                others.append(where)
            upright = _upright(image)
            array = np.array(upright.resize((side, side), 2) if side else upright)  # 2: bilinear
        except Exception as error:  # pixels are decoded here, not when the file is opened
            raise ConfigError(f"{where} is not a readable image ({error}).") from None
        if not np.isfinite(array).all():
            raise ConfigError(f"{where} has pixels that are infinite or NaN.")
        arrays.append(array)
        labels.append(number)
        if array.shape[:2] != arrays[0].shape[:2]:
            break
    sizes = sorted({array.shape[:2] for array in arrays})
    if len(sizes) != 1:
        raise ConfigError(
            f"{place} must contain at least one image, and all images must have the same size unless they are resized "
            f"(--side), got the sizes {sizes}."
        )
    if others and world()[0] == 0:
        logger.warning(
            "%d images, such as %s, are transparent or have more than 8 bits, which transformers' pipeline misreads. "
            "Pass it decent_opt.recipes.support.images.as_trained(file, classify.model.config) instead of such a file.",
            len(others),
            others[0],
        )
    return arrays, torch.tensor(labels)


def range_of(arrays: Sequence[Any]) -> tuple[float, float]:
    """Return the minimum and the maximum over the float arrays."""
    floats = [array for array in arrays if array.ndim == 2]
    return min((float(a.min()) for a in floats), default=0), max((float(a.max()) for a in floats), default=0)


def to_tensor(arrays: list[Any], darkest: float, brightest: float) -> Tensor:
    """Convert arrays to uint8 (count, 3, height, width), emptying the list. Floats are rescaled to 0 to 255."""
    images = torch.empty((len(arrays), 3, *arrays[0].shape[:2]), dtype=torch.uint8)
    for number in reversed(range(len(arrays))):
        image, array = images[number], arrays.pop()  # pop to avoid holding two copies
        if array.ndim == 2:
            array = 255 * (array - darkest) / max(brightest - darkest, 1e-30)
            image[:] = torch.from_numpy(array.clip(0, 255).round())
        else:
            image[:] = torch.from_numpy(array).permute(2, 0, 1)
    return images


def as_trained(file: str | Path, config: Any) -> Any:
    """Load a file as an RGB Pillow image for transformers' pipeline, converted as in training with this config."""
    from PIL import Image

    with Image.open(file) as image:
        array = np.array(_upright(image))
    darkest, brightest = getattr(config, "pixel_range", None) or range_of([array])
    return Image.fromarray(to_tensor([array], darkest, brightest)[0].permute(1, 2, 0).numpy())


def _pipeline_differs(image: Any) -> bool:
    """Return whether `image.convert("RGB")`, which the pipeline uses, gives a different image than `_upright`."""
    if image.mode[0] in "IF":
        return True
    return bool(image.has_transparency_data) and image.convert("RGBA").getextrema()[3][0] < 255


def _upright(image: Any) -> Any:
    """Return the image as a viewer shows it: rotated according to EXIF, with transparent areas on white."""
    from PIL import Image, ImageOps

    image = ImageOps.exif_transpose(image)
    if image.mode[0] in "IF":  # 16-bit, 32-bit or float pixels, which Pillow would clip at 255
        return image.convert("F")
    if image.has_transparency_data:
        white = Image.new("RGBA", image.size, "white")
        return Image.alpha_composite(white, image.convert("RGBA")).convert("RGB")
    return image.convert("RGB")
