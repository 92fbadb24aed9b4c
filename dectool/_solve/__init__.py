""":func:`dectool.solve`, with its step loop, records and checkpoints.

``_solve`` puts the keywords into one ``Options`` value, ``_request`` checks them, and ``_run``
builds the program that ``execution`` runs and ``records`` observes.

A history stores its run's *identity* (``_identity``), which a resume compares (``_resume``): probes
of the graphs and shards (``_signatures``), and in a checkpoint a key for each variable of each part
(``_variable_keys``). Stored runs keep the digests of the files, environment variables and modules
that they have read beside their key (``_inputs``). ``algorithms/_rank_states`` keeps what gathering
loses of each rank's state, for a resume.
"""
