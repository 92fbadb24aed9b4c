"""Operations and compressors on real processes, against mpi4py and Gloo."""
