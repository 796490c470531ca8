"""TLS and each kind of login, in forked children and in Celery's senders."""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.authorities import Pki
from tests.support.issuer import running_issuer
from tests.support.paths import ROOT


def test_each_login_works_after_a_fork(make_cluster, tmp_path: Path):
    pki = Pki(tmp_path / "pki")
    Pki(pki.directory, "other")
    admin = pki.client("admin")
    pki.client("guest")
    flags = ["--acl-administrators=admin,alice,oidc:root"]
    with running_issuer() as issuer:
        cluster = make_cluster(["n1"], *issuer.flags, *flags)
        node = cluster["n1"]
        paths = pki.node("n1", hosts=[node.host])
        node.arguments += ["--tls-cert", paths.cert, "--tls-key", paths.key, "--tls-ca", pki.ca]
        cluster.start()
        (pki.directory / "token").write_text(issuer.token("root"))
        # The bundles of operating systems have such comments.
        bundle = tmp_path / "bundle.pem"
        bundle.write_bytes("# Főtanúsítvány\n".encode() + Path(pki.ca).read_bytes())
        variables = {
            "DISTLOG_SERVER": node.address,
            "DISTLOG_TLS_CA": str(bundle),
            "DISTLOG_TLS_CERT": admin.cert,
            "DISTLOG_TLS_KEY": admin.key,
            "PYTHONPATH": str(ROOT),
        }
        done = subprocess.run(
            [sys.executable, "-m", "tests.system.security.forked_logins"],
            cwd=pki.directory,
            env={**os.environ, **variables},
            capture_output=True,
            text=True,
        )
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
