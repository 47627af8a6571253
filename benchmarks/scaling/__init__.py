"""The benchmark that projects a job's training speed on more cores than this machine has.

jobs prepares a job, processes runs it, and hooks reports its waits to the recorder. replay schedules the trace on
one core per process, projection derives the metrics, and report presents them.
"""

import os

# This must precede the import of NumPy, because the recorder would miss the CPU time of BLAS threads.
os.environ["OPENBLAS_NUM_THREADS"] = "1"
