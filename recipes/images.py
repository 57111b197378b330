"""Images as cameras, scanners and people save them, as one tensor of bytes."""

import logging
import unicodedata
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decent_opt.errors import ConfigError
from decent_opt.recipes.files import is_data
from decent_opt.recipes.tables import load_split
from decent_opt.recipes.workers import world

logger = logging.getLogger(__name__)

Example = tuple[str, Any, int]  # where it is from, a Pillow image, the number of its class


def class_folders(folder: Path) -> list[tuple[str, Path]]:
    """Return (class name, folder) for each subfolder. Names are in NFC, because macOS stores accents decomposed."""
    found = sorted(path for path in folder.glob("*") if path.is_dir() and is_data(path))
    return [(unicodedata.normalize("NFC", path.name), path) for path in found]


def folder_examples(folder: Path, names: Sequence[str]) -> Iterator[Example]:
    """The images of a folder that has a folder for each class."""
    from PIL import Image

    folders = class_folders(folder)
    for number, name in enumerate(names):
        for file in sorted(file for found, path in folders if found == name for file in path.glob("*")):
            if is_data(file):
                try:
                    with Image.open(file) as image:
                        yield str(file), image, number
                except Exception as error:  # Pillow raises many kinds about broken and endless files
                    hint = " Save it as JPEG." if file.suffix.lower() in (".heic", ".heif", ".avif") else ""
                    raise ConfigError(f"{file} is not a readable image ({error}).{hint}") from None


def hub_examples(name: str, split: str) -> tuple[Iterator[Example], Sequence[str]]:
    """The images of a data set on the hub, and the names of its classes."""
    table = load_split(name, name, split)
    kinds = {type(kind).__name__: column for column, kind in reversed(table.features.items())}
    if not {"Image", "ClassLabel"} <= set(kinds):
        raise ConfigError(f"{name} must have an Image and a ClassLabel column, got {', '.join(table.features)}")
    image, label = kinds["Image"], kinds["ClassLabel"]
    if min(table[label], default=0) < 0:  # some keep the answers of their test to themselves
        raise ConfigError(f"{name}:{split} contains unlabeled images. Use a dataset whose splits are all labeled.")
    examples = ((f"row {number} of {name}:{split}", row[image], row[label]) for number, row in enumerate(table, 1))
    return examples, table.features[label].names


def read_images(examples: Iterable[Example], side: int, place: str) -> tuple[list[Any], Tensor]:
    """Arrays of one size, and the numbers of their classes.

    An array is (height, width, 3) bytes; or (height, width) floats, for images whose values need not be 0 to 255.

    Args:
        examples: the images.
        side: what they are scaled to, side x side pixels; 0: they are of one size as they are.
        place: where they are from, for errors.

    Raises:
        ConfigError: there are none, they differ in size, or one cannot be read.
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
            "Pass it decent_opt.recipes.images.as_trained(file, classify.model.config) instead of such a file.",
            len(others),
            others[0],
        )
    return arrays, torch.tensor(labels)


def range_of(arrays: Sequence[Any]) -> tuple[float, float]:
    """The darkest and the brightest value of the floats among these arrays."""
    floats = [array for array in arrays if array.ndim == 2]
    return min((float(a.min()) for a in floats), default=0), max((float(a.max()) for a in floats), default=0)


def to_tensor(arrays: list[Any], darkest: float, brightest: float) -> Tensor:
    """Bytes (count, 3, height, width): floats are scaled, darkest to 0 and brightest to 255. The list is emptied."""
    images = torch.empty((len(arrays), 3, *arrays[0].shape[:2]), dtype=torch.uint8)
    for number in reversed(range(len(arrays))):
        image, array = images[number], arrays.pop()  # else there would be two of each
        if array.ndim == 2:
            array = 255 * (array - darkest) / max(brightest - darkest, 1e-30)
            image[:] = torch.from_numpy(array.clip(0, 255).round())
        else:
            image[:] = torch.from_numpy(array).permute(2, 0, 1)
    return images


def as_trained(file: str | Path, config: Any) -> Any:
    """An RGB image of Pillow's for transformers' pipeline, as the model with this config has seen such files."""
    from PIL import Image

    with Image.open(file) as image:
        array = np.array(_upright(image))
    darkest, brightest = getattr(config, "pixel_range", None) or range_of([array])
    return Image.fromarray(to_tensor([array], darkest, brightest)[0].permute(1, 2, 0).numpy())


def _pipeline_differs(image: Any) -> bool:
    """Whether `image.convert("RGB")`, by which others read images, gives another picture than `_upright`."""
    if image.mode[0] in "IF":
        return True
    return bool(image.has_transparency_data) and image.convert("RGBA").getextrema()[3][0] < 255


def _upright(image: Any) -> Any:
    """The image as it is looked at: turned as the camera was, and on white where it is transparent."""
    from PIL import Image, ImageOps

    image = ImageOps.exif_transpose(image)
    if image.mode[0] in "IF":  # 16 or 32 bits a pixel, or floats: Pillow would cut them off at 255
        return image.convert("F")
    if image.has_transparency_data:
        white = Image.new("RGBA", image.size, "white")
        return Image.alpha_composite(white, image.convert("RGBA")).convert("RGB")
    return image.convert("RGB")
