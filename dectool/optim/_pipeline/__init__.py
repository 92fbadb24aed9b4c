"""The bucket pipeline, through which strategies exchange gradients and models.

ready -> reduce within the node -> compress -> exchange -> decompress -> gather -> apply

A bucket is a range of the flat model (``_params/_spans``). An *exchange* says what happens to each
one (``_mean``, ``_gossip``), and ``_exchange`` runs it. Buckets start and end in the backward pass
(``_gradients``), in the step, or in the next forward pass (``_deferred``).

The path of one gradient under ``AllReduce``:

1. ``_training/_training_events`` wraps autograd's engine, and announces a backward pass.
2. Autograd accumulates the gradient, and calls the parameter's hook, ``BackwardPasses.record``.
3. ``StrategyStepper.on_gradient_ready`` receives the event, or ``DDPEngine`` under the DDP wrapper.
   If this pass communicates, it hands the gradient to ``GradientSync.send``.
4. ``GradientBuckets.mark_ready`` notes it in its bucket, and posts the complete buckets. The others
   follow when the pass ends, through ``GradientSync.average`` and the strategy's ``synchronize``.
5. ``Exchange.post`` starts the bucket. Its subclass ``GradientMean`` reads the gradients, and
   applies the options for compression and hierarchy.
6. ``_stages.mean`` starts the all-reduce of that flat tensor, without copying it.
7. ``communicator/operations`` turns that into rounds of messages, which the backend moves. On GPUs,
   the all-reduce is one call of NCCL.

``GradientMean`` then waits for the buckets and writes the means into ``.grad``: with the DDP
wrapper or ``sync="backward"``, before ``backward()`` returns. A strategy on parameters, such as
``AWC``, enters at step 5 with its own exchange (``_gossip``).
"""
