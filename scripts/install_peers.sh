#!/usr/bin/env bash
# install_peers.sh FOLDER [PEER...]: creates an environment FOLDER/PEER for each peer of `python -m benchmarks.peers`.
# PEER: torchrec, tfra or vw; all by default. They need Linux on x86-64, 3 GB of disk, and Python 3.11 ($PEER_PYTHON), which TFRA requires.
set -euo pipefail
folder=$1
shift
[ $# -gt 0 ] || set -- torchrec tfra vw
for peer in "$@"; do
    echo "installing $peer in $folder/$peer" >&2
    install() { "$folder/$peer/bin/python" -m pip install --quiet --no-compile "$@"; }
    "${PEER_PYTHON:-python3.11}" -m venv "$folder/$peer"
    case $peer in
    torchrec)
        install --no-deps --no-index torch==2.13.0+cpu 2>/dev/null ||
            install --no-deps --extra-index-url https://download.pytorch.org/whl/cpu torch==2.13.0+cpu
        install torch==2.13.0+cpu fbgemm-gpu-cpu==1.8.0 pyarrow==27.0.0 tensordict torchmetrics iopath pyre-extensions tqdm
        # TorchRec's own requirements name the CUDA build of FBGEMM.
        install --no-deps torchrec==1.8.0
        ;;
    tfra)
        # TFRA 0.8 needs CUDA libraries, and 0.7.2 needs this TensorFlow.
        install tensorflow-cpu==2.15.1 setuptools==75.8.0 pyarrow==17.0.0
        install --no-deps tensorflow-recommenders-addons==0.7.2
        ;;
    vw) install vowpalwabbit==9.11.9 ;;
    *) echo "unknown peer $peer; choose from torchrec, tfra, vw" >&2 && exit 2 ;;
    esac
done
