"""Messages between the processes of an MPI job.

- ``_wire``, ``_sends``, ``_incoming``: the format, and the packets that leave and arrive.
- ``_mailbox``, ``_receipts``: sending, and matching what arrives to the receipts that expect it.
- ``_engine``: waiting, background operations, and the end of a run.
- ``_stalls``: when a rank can only be woken by a message, for the proof of a deadlock.
- ``_progress_thread``, ``_send_flusher``: the threads that call MPI while the program computes.
- ``_objects``, ``_records``: Python objects as messages, and the values for the run's observer.
"""
