"""The runs of :func:`dectool.compare` and :func:`dectool.study`, their execution and their storage.

Start reading at ``_algorithms`` for ``compare``, and at ``_study`` for ``study``.

**Fewer solves.** ``compare`` joins runs as further rows of "stacked" (``_groups``, ``_joint_run``).
A run that does not use its seed is computed once for all seeds. All code that derives random
numbers from a seed must therefore call ``note_seed_use`` in ``_seeds/_seed_use``.

**Storage.** The process that makes a solve stores it (``_storage``), and a lock for each run lets
processes divide a study (``_run_locks``). Correctness rests only on the atomic rename of the
result. ``_versions`` names the oldest version whose stored runs are valid, and moves an older run
to ``runs/old/`` before a new one takes its place.

**Users' caches.** A run inherits the files of earlier runs that have filled a user's cache
(``_cached_files``). ``_cached_results`` is the only place that empties a user's
``functools.cache``, by what ``_cache_reads`` finds. It sends the results that it keeps to the
workers, and each run stores their hashes. ``compare`` keeps all results, which ``_dispatch`` sends
and ``_given_results`` hashes.
"""
