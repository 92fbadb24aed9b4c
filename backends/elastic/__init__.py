"""The elastic backend: processes that fail, rejoin and span sites, on ZeroMQ and write-once keys.

A *slot* is a rank of the run. Each start of a process in a slot is a *worker*, identified by the
rank and its ``start``, which counts the slot's earlier workers. A worker that takes part in the run
is a *member*. A *generation* is one start of the program on all workers; its first members are the
*founders*. From the bottom up:

- ``_wire``, ``_links``: messages as frames; sockets, heartbeats and encryption.
- ``_protocol``: the packets between two workers, in order through outages of their link.
- ``_store``, ``_etcd``: signed write-once keys, in a file, a ``TCPStore`` or etcd.
- ``_peers``, ``_mesh``, ``_mailbox``: peers, packets, and the rules for when a message is missing.
  ``_peers`` draws the phases of a worker.
  ``_stalls`` tells when a worker can only be woken by a message, for the proof of a deadlock.
- ``_rendezvous``: how a worker finds the others, and founds or joins a generation; it founds none
  while members answer a ``_liveness``.
- ``_failures``, ``_admission``: who is left out after a link breaks; how a worker rejoins,
  with the ``_state_transfer`` of a state. A minority lists its ``_broken_links``.
- ``_departure``: how a member finishes with the others, or leaves before them.
  ``_completion`` records a complete run and its commands; ``_errors`` say how a site has ended.
- ``_checkpoint_site``: how members agree on the step at which they save, or stop.
- ``_operations``, ``_windows``, ``_shared_values``, ``_devices``: what programs and scripts call.
- ``_worker``: one worker from start to end, in a ``_child`` of a ``_site``'s ``_launcher``
  (which keeps a ``_child_process`` for it), or ``_external_launcher`` by torchrun or srun.
- ``_options``, ``_events``: settings and addresses; the log, and the closing report.
- ``_status``, ``_link_check``: ``dectool status`` and ``dectool doctor --join``. They find the
  workers with a ``_run_reader``, and use their ``_rate_meter`` and ``_link_services``; without a
  run, the doctors of several sites meet in ``_doctor_rendezvous``. ``_ranges`` formats their ranks
  and ports.
"""
