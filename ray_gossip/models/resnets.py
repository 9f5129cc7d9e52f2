"""ResNets for small images, built from torchvision's classes."""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor, nn
from torch.nn import functional as F
from torchvision.models.resnet import BasicBlock, Bottleneck, ResNet

from ray_gossip.config.model import ModelConfig

# From this image size on, a max-pool after the stem keeps the cost at that of 32x32 images.
_MAX_POOL_MIN_SIZE = 64


def build(
    config: ModelConfig, *, in_shape: tuple[int, ...], num_outputs: int, norm: Callable[[int], nn.Module]
) -> nn.Module:
    """Builds resnet18, resnet20 or resnet50 for images of `in_shape`: (channels, height, width)."""
    if config.name == "resnet20":
        return ResNet20(in_shape[0], num_outputs, norm)
    if config.name == "resnet18":
        network = ResNet(BasicBlock, [2, 2, 2, 2], num_classes=num_outputs, norm_layer=norm)
    else:
        network = ResNet(Bottleneck, [3, 4, 6, 3], num_classes=num_outputs, norm_layer=norm)
    network.conv1 = _stem_convolution(in_shape[0], 64)
    if config.name == "resnet18" or min(in_shape[1:]) < _MAX_POOL_MIN_SIZE:
        network.maxpool = nn.Identity()
    built: nn.Module = network
    return built


class ResNet20(nn.Sequential):
    """Three stages of three blocks with 16, 32 and 64 channels, and shortcuts without parameters.

    See He et al., Deep Residual Learning for Image Recognition, 2015, section 4.2, option A.
    """

    def __init__(self, in_channels: int, num_outputs: int, norm: Callable[[int], nn.Module]) -> None:
        blocks: list[nn.Module] = []
        channels = 16
        for width in (16, 32, 64):
            for _ in range(3):
                grows = width != channels
                shortcut = _Shortcut(width - channels) if grows else None
                blocks.append(BasicBlock(channels, width, 2 if grows else 1, downsample=shortcut, norm_layer=norm))
                channels = width
        super().__init__(
            _stem_convolution(in_channels, 16),
            norm(16),
            nn.ReLU(inplace=True),
            *blocks,
            nn.AdaptiveAvgPool2d(1),
            nn.Flatten(),
            nn.Linear(64, num_outputs),
        )
        for module in self.modules():
            if isinstance(module, nn.Conv2d):  # as torchvision's ResNet does
                nn.init.kaiming_normal_(module.weight, mode="fan_out", nonlinearity="relu")


class _Shortcut(nn.Module):
    """Halves height and width, and appends channels of zeros."""

    def __init__(self, extra_channels: int) -> None:
        super().__init__()
        self.extra_channels = extra_channels

    def forward(self, images: Tensor) -> Tensor:
        return F.pad(images[:, :, ::2, ::2], (0, 0, 0, 0, 0, self.extra_channels))


def _stem_convolution(in_channels: int, channels: int) -> nn.Module:
    """Returns a 3x3 convolution. ImageNet's 7x7 with stride 2 would leave little of a small image."""
    stem = nn.Conv2d(in_channels, channels, 3, padding=1, bias=False)
    nn.init.kaiming_normal_(stem.weight, mode="fan_out", nonlinearity="relu")
    return stem
