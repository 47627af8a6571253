"""The benchmark that projects a job's training speed on more cores than this machine has.

jobs prepares a job, and processes runs it. hooks, protocol_hooks and timers report its waits and its timed work to the
recorder, and background measures its other threads. replay schedules the trace on one core per process. projection
corrects the trace, derives the metrics of its steady_state, and report presents them.

torch_ranker is the module of the job `torch`, and serving measures that job's requests.
"""

import os

# This must precede the import of NumPy, because the recorder would miss the CPU time of BLAS threads.
os.environ["OPENBLAS_NUM_THREADS"] = "1"
