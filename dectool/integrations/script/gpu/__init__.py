"""The virtual GPU of ``--cuda-is-cpu``.

A script and its frameworks see one GPU per local rank, and what they put on it stays on the CPU.
PyTorch itself and dectool see none, and tensors report the CPU, so both choose their CPU code.
"""

from dectool.integrations.script.gpu import _features, _random, _runtime, _tensors

__all__: list[str] = []


def install() -> None:
    """Change PyTorch for the rest of this process."""
    for module in (_runtime, _tensors, _features, _random):
        module.install()
