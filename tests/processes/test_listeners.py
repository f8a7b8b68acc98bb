"""The processes of one host listen only on loopback, and a coordinator can demand certificates."""

import datetime
import ipaddress

import pytest
import runs
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

PROGRAM = """
import jax, numpy as np, psutil, jaxdist as jd
from jax.experimental import multihost_utils

jd.processes.initialize()
multihost_utils.process_allgather(np.ones(2))
listeners = [x.laddr.ip for x in psutil.Process().net_connections() if x.status == "LISTEN"]
print(*sorted({x.removeprefix("::ffff:") for x in listeners}))
"""


def write_certificate(folder):
    """Returns the variables for one certificate that is its own authority."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "hosts")])
    now = datetime.datetime.now(datetime.UTC)
    hour = datetime.timedelta(hours=1)
    address = x509.IPAddress(ipaddress.ip_address("127.0.0.1"))
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), 1, now - hour, now + hour)
        .add_extension(x509.SubjectAlternativeName([address]), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    (folder / "cert").write_bytes(certificate.public_bytes(pem))
    (folder / "key").write_bytes(
        key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    files = {"CERT": "cert", "CA": "cert", "KEY": "key"}
    return {f"JAX_MTLS_{kind}_FILE": str(folder / file) for kind, file in files.items()}


@pytest.mark.slow
@pytest.mark.processes
def test_processes_with_mutual_tls_connect_and_listen_only_on_loopback(tmp_path):
    variables = write_certificate(tmp_path) | {"JAX_DISTRIBUTED_VERIFY_SECURE_CREDENTIALS": "1"}
    for out, _ in runs.together(PROGRAM, **variables):
        assert out.splitlines()[-1] == "127.0.0.1"
