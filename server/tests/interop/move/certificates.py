"""Certificates that `quoratectl cert` does not issue."""

import ssl

from launcher import new_directory, run


def client_ca(move):
    return move.pki / "ca/1/client-ca.crt", move.pki / "ca/1/client-ca.key"


def issue(issuer, subject, *extensions, is_ca=False):
    """Returns the paths of a new certificate and its key. `issuer` is such a pair, or None."""
    directory = new_directory()
    certificate, key = directory / "crt", directory / "key"
    usage = ["basicConstraints=critical,CA:true", "keyUsage=keyCertSign"] if is_ca else []
    run(
        *("openssl", "req", "-x509", "-days", "2", "-subj", subject, "-config", "/dev/null"),
        *("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc"),
        *(("-CA", issuer[0], "-CAkey", issuer[1]) if issuer else ()),
        *("-out", certificate, "-keyout", key),
        *(f"-addext={it}" for it in [*usage, *extensions]),
    )
    return certificate, key


def context(move, certificate, key):
    tls = ssl.create_default_context(cafile=move.pki / "root/client-ca.crt")
    tls.load_cert_chain(certificate, key)
    return tls
