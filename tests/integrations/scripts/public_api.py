"""Prints the public names of the installed PyTorch that dectool neither serves nor excludes.

It runs on 2 ranks with the virtual GPU. A name of a new release needs an implementation, or a
place in a list below.
"""

import datetime
import inspect
import re
import types
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

import dectool

GPU = {
    "the same without a GPU": """
        AcceleratorError CudaError DeferredCudaCallError OutOfMemoryError Tensor classproperty
        cudaStatus execute_on_streams get_gencode_flags""",
    "modules, of which memory and random are listed too": """
        amp memory nccl nvtx profiler random sparse streams""",
    "modules that need a real GPU": """
        gds graph_annotations graphs green_contexts jiterator tunable""",
    "CUDA's own handles": """
        ExternalStream GreenContext check_error cudart current_blas_handle current_solver_handle
        export_dot export_graph_data get_stream_from_external list_gpu_processes""",
    "the allocator's internals": """
        CUDAPluggableAllocator HostMemPool LocalizedAllocator MemPool caching_allocator_alloc
        caching_allocator_delete caching_allocator_disabled caching_allocator_enable
        change_current_allocator get_num_locality_domains host_memory_stats_as_nested_dict
        is_localization_supported memory_stats_as_nested_dict use_mem_pool""",
    "deprecated storage classes": """
        BFloat16Storage BoolStorage ByteStorage CharStorage ComplexDoubleStorage
        ComplexFloatStorage DoubleStorage FloatStorage HalfStorage IntStorage LongStorage
        ShortStorage""",
}
DISTRIBUTED = {
    "they ask no backend": """
        breakpoint get_backend_config get_default_backend_for_device get_global_rank
        get_group_rank get_node_local_rank get_pg_count get_process_group_ranks get_world_size
        is_available is_backend_available is_gloo_available is_initialized is_mpi_available
        is_nccl_available is_torchelastic_launched is_ucc_available is_xccl_available
        record_comm register_rendezvous_handler rendezvous supports_complex""",
    "they need a backend of C++": "get_backend_impl shrink_group split_group",
}
PROCESS_GROUP = {
    "inherited": """
        BackendType CUSTOM GLOO MPI NCCL UCC UNDEFINED XCCL abort bound_device_id boxed group_desc
        name rank set_timeout shutdown size unbox use_pg_for_symm_mem_rendezvous""",
    "they need a backend of C++": """
        get_backend get_reconfigure_handle merge_remote_group new_window reconfigure
        register_abort_hook register_post_hook register_pre_hook split_group supports_abort_hooks
        supports_reconfigure supports_window unregister_abort_hook unregister_post_hook
        unregister_pre_hook""",
}

# The calls that collectives.py does not compare with Gloo's: it lacks them, or they are too new.
dist.init_process_group("nccl")
rank = dist.get_rank()
own = torch.tensor([[1.0, 2.0]], device="cuda") + 2 * rank
dist.all_to_all(parts := [torch.zeros(1), torch.zeros(1)], [*own[0].split(1)])
assert torch.cat(parts).tolist() == [1 + rank, 3 + rank]
dist.all_gather_into_tensor(rows := torch.zeros(2, 2), own)
assert rows.tolist() == [[1, 2], [3, 4]]
dist.reduce_scatter_tensor(total := torch.zeros(1), own[0])
assert total == 4 + 2 * rank
for group, _ in dist.new_subgroups(1), dist.new_subgroups_by_enumeration([[0], [1]]):
    assert dist.get_process_group_ranks(group) == [rank]
assert dist.init_device_mesh("cuda", (2,)).get_local_rank() == rank
if hasattr(dist, "gather_single"):  # PyTorch 2.14
    dist.set_timeout(datetime.timedelta(minutes=1))
    for gather, shape in (dist.gather_single, (2, 1, 2)), (dist.gather_into_tensor, (2, 2)):
        gather(own, rows := torch.zeros(shape), dst=1)
        assert rows.flatten().tolist() == ([1, 2, 3, 4] if rank else [0] * 4)
    if rank == 0:
        with pytest.raises(ValueError, match="gather_tensor of 3 elements; pass one of 2 x 2"):
            dist.gather_single(own, torch.zeros(3))
    torch.manual_seed(5)
    assert torch.accelerator.random.initial_seed(rank) == 5
    assert torch.accelerator.random.get_rng_state(rank).equal(torch.get_rng_state())
    assert len(torch.accelerator.random.get_rng_state_all()) == 2


def names(lists):
    return set(" ".join(lists.values()).split())


def is_replaced(name, value):
    if isinstance(value, types.FunctionType):  # it has the name and the module of the original
        return value.__code__.co_filename.startswith(dectool.__path__[0])
    is_cpu_type = name.endswith("Tensor") and value is getattr(torch, name)
    return is_cpu_type or getattr(value, "__module__", "").startswith("dectool")


def find_original_names(module):
    """Yield what the virtual GPU has left in a module, besides imports from elsewhere."""
    for name, value in vars(module).items():
        if inspect.ismodule(value):
            belongs = value.__name__.startswith(f"{module.__name__}.")
        else:
            belongs = callable(value) and str(getattr(value, "__module__", "")).startswith("torch")
        if belongs and name[0] != "_" and not is_replaced(name, value):
            yield name


unknown = []
for package in (torch.cuda, torch.accelerator):
    parts = [getattr(package, name) for name in ("memory", "random") if hasattr(package, name)]
    for module in (package, *parts):
        found = set(find_original_names(module)) - names(GPU)
        if module is not package:  # its own imports, for PyTorch's use
            found -= {"device_count", "is_initialized"}
        unknown += [f"{module.__name__}.{name}" for name in found]

scripts = (Path(__file__), Path(__file__).with_name("collectives.py"))
called = {name for file in scripts for name in re.findall(r"dist\.(\w+)", file.read_text())}
functions = {name for name, value in vars(dist).items() if type(value) is types.FunctionType}
methods = set(dir(dist.ProcessGroup)) - set(vars(type(dist.group.WORLD)))
for owner, left in {
    "torch.distributed": functions - called - names(DISTRIBUTED),
    "ProcessGroup": methods - names(PROCESS_GROUP),
}.items():
    unknown += [f"{owner}.{name}" for name in left if name[0] != "_"]
print("unknown names:", sorted(unknown))
