"""PyTorch models and datasets as problems.

The gradient of a model is a function of the parameters, the minibatch and a seed, so backends and
checkpoints need no state for it.

The general form is a loop's (``_collated_samples``): a working copy, which shares the frozen
weights, takes an ordinary pass for each rank (``_replica``). ``_checks`` compares it with the
user's own model. Pairs with a mean loss stay in two tensors (``_tensor_pairs``), and share one
traced ``vmap`` (``_model_copies``) if that gives the same gradient. Running statistics are computed
for each evaluation. A function of the rank uses the ``Loader`` of ``from_functions``.

On a GPU, samples stay in its memory if they fit (``_resident``), the sizes of passes follow that
memory (``_gpu_memory``), and a pass that recurs becomes a CUDA graph (``_graphs``). A graph or a
trace holds while the Python values that the model reads stay the same (``_pass_inputs``).

A dataset that draws random numbers is read for each batch (``_reader``). ``_seeding`` seeds the
global generators and those that the model or the dataset holds, from the run's seed, the rank and
the minibatch.
"""

__all__: list[str] = []
