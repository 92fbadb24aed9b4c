"""The mock GPU that ``DECTOOL_DEVICE=checking`` selects; it enforces the rules of CUDA and NCCL."""
