"""Two small image classifiers, fast enough for eight workers on one core."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor, nn

CONVOLUTIONAL, RESIDUAL = "small convolutional net", "small residual net"


def make(name: str, shape: Sequence[int], classes: int) -> nn.Module:
    """Create a network for images of shape (channels, height, width): 4 x 4 patches, then 3 x 3 convolutions."""
    channels, height, width = shape
    patches = nn.Conv2d(channels, 16, 4, stride=4)
    classifier = [nn.ReLU(), nn.Flatten(), nn.Linear(16 * (height // 4) * (width // 4), classes)]
    if name == CONVOLUTIONAL:
        return nn.Sequential(patches, nn.ReLU(), nn.Conv2d(16, 16, 3, padding=1), *classifier)
    return nn.Sequential(patches, Residual(16), *classifier)


class Residual(nn.Module):
    """A residual block, x + conv(relu(conv(norm(x)))). The norm is per image, so workers share no statistics."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        first, second = (nn.Conv2d(channels, channels, 3, padding=1) for _ in range(2))
        self.inside = nn.Sequential(nn.GroupNorm(1, channels), first, nn.ReLU(), second)

    def forward(self, x: Tensor) -> Tensor:
        """Return x + inside(x)."""
        return x + self.inside(x)
