"""Kubernetes' API server and its etcd, on the loopback of a network of their own. No pod runs there."""

from __future__ import annotations

import secrets
import subprocess
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

from tests.conditions import until
from tests.deploy.containers import OUTSIDE, isolated_network
from tests.deploy.image import output

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

PROGRAMS = ("etcd", "kube-apiserver", "kubectl", "openssl", "ip")


@contextmanager
def api_server(folder: Path) -> Iterator[Callable[..., str]]:
    """What calls kubectl on it, in a namespace that takes only restricted pods. A warning is an error."""
    token, key, ca = secrets.token_hex(16), folder / "accounts.key", folder / "apiserver.crt"
    (folder / "tokens").write_text(f"{token},admin,admin,system:masters\n")
    (folder / "config").touch()
    output("openssl", "genrsa", "-out", key, "2048")
    etcd = ["etcd", f"--data-dir={folder}/etcd", "--unsafe-no-fsync"]
    server = [
        *("kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", "--bind-address=127.0.0.1"),
        *(f"--advertise-address={OUTSIDE}", "--service-cluster-ip-range=10.0.0.0/24"),
        *(f"--cert-dir={folder}", f"--token-auth-file={folder}/tokens"),
        *(f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}"),
        "--service-account-issuer=https://kubernetes.default.svc",
    ]
    client = [
        *("kubectl", f"--kubeconfig={folder}/config", f"--cache-dir={folder}/cache"),
        *("--server=https://127.0.0.1:6443", f"--certificate-authority={ca}"),
        *(f"--tls-server-name={OUTSIDE}", f"--token={token}", "--warnings-as-errors"),
    ]

    def kubectl(*words: object, **options) -> str:
        return output(*client, "--namespace=shop", *words, **options)

    def is_ready() -> bool:
        requested = subprocess.run(
            [*client, "get", "--raw=/readyz"], capture_output=True, check=False
        )
        return requested.returncode == 0

    with isolated_network(), ExitStack() as stack:
        log = stack.enter_context((folder / "log").open("w"))
        for command in (etcd, server):
            process = stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
            stack.callback(process.kill)
        until(is_ready, lambda: (folder / "log").read_text()[-3000:], most_pause_s=0.5)
        kubectl("create", "namespace", "shop")
        levels = [f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn")]
        kubectl("label", "namespace", "shop", *levels)
        kubectl("create", "serviceaccount", "default")
        yield kubectl
