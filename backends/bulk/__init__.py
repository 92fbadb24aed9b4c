"""The path of large arrays between processes, for the elastic backend.

The backend sends the header of each message itself, which orders and matches it. The arrays are
*transfers*: frames of 1 MiB on one or more *streams*, which are one-way TCP connections. Frames are
sent from the caller's memory, and received into the result or reduced as they arrive.

A collective reduces frames as they arrive. Gossip is summed only when a transfer is complete, since
a neighbor that is lost midway must count wholly or not at all.

- ``_credentials``, ``_connection``, ``_listener``: authenticated connections, with optional TLS.
- ``_frames``: the format.
- ``_sending``, ``_receiving``: the transfers to and from one peer, which survive a reset stream.
- ``_streams``: the end of one process, and messages as transfers.
- ``_operations``, ``_collective``: neighbor averages and the rounds of collectives on them.
  The MPI backend runs these without streams, since they copy less than the generic ones.
"""
