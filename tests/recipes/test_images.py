"""Images as cameras, scanners and people save them look as they do on a screen."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from PIL import Image

from decent_opt import ConfigError
from decent_opt.recipes.support.images import as_trained
from decent_opt.recipes.support.labelled import load_images

ORIENTATION = 0x0112  # a tag of EXIF: how the camera was held


def save(folder: Path, *images: Any, suffix: str = "png", **options: Any) -> str:
    """A class for each image, which is in the training data and in the test."""
    for part in ("train", "test"):
        for name, image in zip(("ant", "bee", "cat"), images, strict=False):
            (folder / part / name).mkdir(parents=True)
            picture = image if isinstance(image, Image.Image) else Image.fromarray(image)
            picture.save(folder / part / name / f"1.{suffix}", **options)
    return str(folder)


@pytest.mark.parametrize(
    ("kind", "values", "suffix"),
    [
        (np.uint16, (0, 1023, 4092), "png"),  # a microscope: 12 bits of 16
        (np.float32, (-0.5, 0, 1), "tif"),
        (np.float32, (0, 6e4, 2.4e5), "tif"),
        (np.int32, (-1000, 0, 3000), "tif"),  # tomography
    ],
)
def test_high_bit_depth_images_keep_contrast(kind: Any, values: tuple[float, ...], suffix: str, tmp_path: Path) -> None:
    images = [np.full((2, 3), value, kind) for value in values]
    for part in load_images(save(tmp_path, *images, suffix=suffix)):
        assert part.inputs.shape == (3, 3, 2, 3)
        darkest, between, brightest = part.inputs[:, 0, 0, 0].tolist()
        assert (darkest, brightest) == (0, 255) and 60 < between < 90


def test_evaluation_and_training_brightness_match(tmp_path: Path) -> None:
    folder = save(tmp_path, np.full((2, 2), 0, np.uint16), np.full((2, 2), 1000, np.uint16))
    Image.fromarray(np.full((2, 2), 500, np.uint16)).save(tmp_path / "test" / "bee" / "1.png")
    assert load_images(folder)[1].inputs[:, 0, 0, 0].tolist() == [0, 128]


def test_exif_orientation(tmp_path: Path) -> None:
    sensor = Image.new("RGB", (16, 8))
    sensor.paste((255, 255, 255), (0, 0, 8, 8))  # bright on the left: on top, once it is turned
    exif = sensor.getexif()
    exif[ORIENTATION] = 6
    (image,), _ = [part.inputs for part in load_images(save(tmp_path, sensor, suffix="jpg", exif=exif))]
    assert image.shape == (3, 16, 8)
    assert image[:, :6].min() > 200 and image[:, 10:].max() < 50


def test_a_drawing_on_a_transparent_ground_is_on_white(tmp_path: Path) -> None:
    ink = Image.new("RGBA", (2, 1), (0, 0, 0, 0))
    ink.putpixel((0, 0), (0, 0, 0, 255))
    assert load_images(save(tmp_path, ink))[0].inputs[0, :, 0].tolist() == [[0, 255]] * 3


@pytest.mark.parametrize("deep", [False, True])
def test_pipeline_accepts_training_images(tmp_path: Path, deep: bool) -> None:
    ink = Image.new("RGBA", (2, 1), (0, 0, 0, 0))
    ink.putpixel((0, 0), (0, 0, 0, 255))
    train, _ = load_images(save(tmp_path, Image.fromarray(np.array([[900, 4000]], np.uint16)) if deep else ink))
    assert train.pixel_range == ((900, 4000) if deep else None)
    # A later image is scaled by the range of the training, not by its own.
    (Image.fromarray(np.array([[900, 1520]], np.uint16)) if deep else ink).save(tmp_path / "later.png")
    image = as_trained(tmp_path / "later.png", SimpleNamespace(pixel_range=train.pixel_range))
    assert np.array(image).tolist() == [[[0] * 3, [51 if deep else 255] * 3]]


def test_system_files_are_ignored(tmp_path: Path) -> None:
    folder = save(tmp_path, Image.new("L", (2, 2), 7))
    for name in ("desktop.ini", "Desktop.ini", "Thumbs.db", ".DS_Store", "._1.png"):
        (tmp_path / "train" / "ant" / name).write_bytes(b"\0")
    assert load_images(folder)[0].inputs.flatten().tolist() == [7] * 12


def test_invalid_images_and_mismatched_classes_are_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = save(tmp_path / "nan", np.array([[0, np.nan]], np.float32), suffix="tif")
    with pytest.raises(ConfigError, match=r"train/ant/1\.tif has pixels that are infinite or NaN"):
        load_images(folder)
    folder = save(tmp_path / "large", Image.new("L", (9, 9)))
    (tmp_path / "large" / "test" / "Ant").mkdir()
    with pytest.raises(
        ConfigError, match=r"The classes 'Ant' \(.*test/Ant\) and 'ant' \(.*train/ant\) differ only in spelling"
    ):
        load_images(folder)
    (tmp_path / "large" / "test" / "Ant").rename(tmp_path / "large" / "test" / "d")
    with pytest.raises(ConfigError, match=r"The class 'd' \(.*test/d\) occurs only in the test data"):
        load_images(folder)
    (tmp_path / "large" / "test" / "d").rmdir()
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", 40)  # Pillow's limit is 179 million, twice this number
    with pytest.raises(ConfigError, match=r"train/ant/1\.png is not a readable image \(Image size \(81 pixels\)"):
        load_images(folder)


@pytest.mark.parametrize(("mode", "pixel"), [("RGBA", (0, 0, 0, 9)), ("I;16", 4000), ("RGBA", (9, 9, 9, 255))])
def test_ambiguous_images_are_named(mode: str, pixel: object, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    for split in ("train", "test"):
        (tmp_path / split / "a").mkdir(parents=True)
        Image.new(mode, (4, 4), pixel).save(tmp_path / split / "a" / "1.png")
    load_images(str(tmp_path))
    assert ("1 images, such as" in caplog.text) == (pixel != (9, 9, 9, 255))


def test_class_names_are_normalized_and_need_training_images(tmp_path: Path) -> None:
    composed = "caf\u00e9"
    decomposed = "cafe\u0301"
    for number, place in enumerate([f"train/{composed}", f"train/{decomposed}", "train/bar", f"test/{decomposed}"]):
        (tmp_path / place).mkdir(parents=True, exist_ok=True)
        Image.new("L", (2, 2)).save(tmp_path / place / f"{number}.png")
    train, test = load_images(str(tmp_path))
    assert (train.names, train.labels.tolist(), test.labels.tolist()) == (("bar", composed), [0, 1, 1], [1])
    (tmp_path / "train/bar/2.png").rename(tmp_path / "train/bar/.DS_Store")
    with pytest.raises(ConfigError, match="Every class must have training images, got none for 'bar'"):
        load_images(str(tmp_path))
