"""Reads a user's code: the objects that it reaches, what it changes, and its hashes.

``_walk`` finds the objects that the code can reach, without running it; ``_deferred_imports`` loads
the modules that it would import later. One module answers each question about these objects:

- ``_generators``: Which random generators does the code hold? Each rank gets its own stream of
  them, and checkpoints store them by position.
- ``_effects``: Can its calls be reordered and repeated? Can it reach a global generator?
- ``_changes``: What has it changed outside its state?
- ``_undo``: How are those changes undone, so that a run can start over?
- ``_unread_variables``: Which counters and fields of a configuration does it never read?

``_variables`` lists and hashes the variables of the user's modules that a job takes to a rank;
``_mutable_parts`` reads and changes their parts.

Other questions need the internals of a higher layer, and are answered there:
``_batched/_batchable``, ``_vectorizer/_captured_constants`` and ``_vectorizer/_repeatable``. For
the same reason, ``sim/_isolation`` copies the code for each simulated rank.

**Caches.** A result of a user's function is cached while its code, variables and files stay the
same (``_caches``). An audit hook notes the files that code reads or searches for (``_files``), and
``_environment`` and ``_imported_inputs`` add environment variables and modules. ``hashing``
computes the keys of stored runs and checkpoints. The docstrings of ``_solve`` and ``_studies`` say
what those store beside the key.
"""
