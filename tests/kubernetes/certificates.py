"""Stands in for cert-manager."""

from tests.helm.rendering import only, render
from tests.kubernetes.shell import kubectl


def make_certificates(release, authority, groups, **values):
    """Create Secrets with the names that cert-manager would get, but without localhost.

    Returns the values that use them.
    """
    authority.cert_pem.write_to_path("ca.crt")
    secrets = {}
    for group in groups:
        manifests = render(values | {group: {"issuer": {"name": "ca"}}}, name=release)
        wanted = only(manifests, "Certificate")["spec"]
        certificate = authority.issue_cert(*set(wanted["dnsNames"]) - {"localhost"})
        certificate.cert_chain_pems[0].write_to_path("tls.crt")
        certificate.private_key_pem.write_to_path("tls.key")
        files = "--from-file=ca.crt --from-file=tls.crt --from-file=tls.key"
        kubectl(f"create secret generic {wanted['secretName']} {files}")
        secrets[group] = {"secret": wanted["secretName"]}
    return secrets
