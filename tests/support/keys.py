"""Fixed secrets for tests, so that they need no `openssl`. These keys are public: never deploy them."""

from __future__ import annotations

import os
from pathlib import Path

from raftctl.util.secret import Secret, parse_secrets

(KEY_A,) = parse_secrets(b"""\
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgd+HL9e21u6y+Q9Gx
mjodscCrjWFzwB3/7qtOcsgym+ehRANCAAS3Ud9YtXONEN1dxMnQNKPOyHHPVQ7w
PqvQ27mcLQlDFL4nZU4o1d3ROIAyn9DFpj4J2v58JAs3Wv6wKRKqnDFl
-----END PRIVATE KEY-----
-----BEGIN CERTIFICATE-----
MIIBQjCB6QIUY99I1ua4n08MOnRJqCn5i9hT4ykwCgYIKoZIzj0EAwIwIzEhMB8G
A1UEAwwYcmFmdGN0bC1jMGIyN2Q4NjkwNzk2YzA2MCAXDTI2MTIyNjEyMzk0OFoY
DzIxMjYxMjAyMTIzOTQ4WjAjMSEwHwYDVQQDDBhyYWZ0Y3RsLWMwYjI3ZDg2OTA3
OTZjMDYwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNCAAS3Ud9YtXONEN1dxMnQNKPO
yHHPVQ7wPqvQ27mcLQlDFL4nZU4o1d3ROIAyn9DFpj4J2v58JAs3Wv6wKRKqnDFl
MAoGCCqGSM49BAMCA0gAMEUCIA7dQmvcBrAc4X+i40dLX2uyjX3qPrFHQpAJtBWs
xyNDAiEAmaVfqBWqiyPXAB6LDShJN+/ryw/vuOViMYE60MLE9ks=
-----END CERTIFICATE-----
""")
(KEY_B,) = parse_secrets(b"""\
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQg94Afl3vnis7x9PBD
D/CwitE81NT10aB1g6RC1KKqqF6hRANCAAQfd0WprRyShP6ydpgbZXkxe+t8H9r3
VkvglRt0muItK/EFtoYC71ZvIRZgQkhjW/Ksr2jR1dhrKcQuqDCdifal
-----END PRIVATE KEY-----
-----BEGIN CERTIFICATE-----
MIIBQjCB6QIUa0Z/ef0isDGknRVhcH42g6fIkSgwCgYIKoZIzj0EAwIwIzEhMB8G
A1UEAwwYcmFmdGN0bC03MGY4MTg1NWYxOTRiM2FhMCAXDTI2MTIyNjEyMzk0OFoY
DzIxMjYxMjAyMTIzOTQ4WjAjMSEwHwYDVQQDDBhyYWZ0Y3RsLTcwZjgxODU1ZjE5
NGIzYWEwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNCAAQfd0WprRyShP6ydpgbZXkx
e+t8H9r3VkvglRt0muItK/EFtoYC71ZvIRZgQkhjW/Ksr2jR1dhrKcQuqDCdifal
MAoGCCqGSM49BAMCA0gAMEUCIEahh6nv2rXfkeCmK60eabRcBo3zKx3G7+nqfWK/
d/91AiEAqlCkLhG/I/5ne3pVV4MQS8vl6hAOTyxf9l2Ve8l9b6Y=
-----END CERTIFICATE-----
""")
(KEY_C,) = parse_secrets(b"""\
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQghciNhGaum95iITK/
K+pu4X82+MfJlNU/U96kcs1w+9uhRANCAAR1+DcjHHh6ABY8LgRG0Z7TlNzJKRyi
fECVZ1lRj/Lf6na7UDm3etiaxtnAvSVrPs3lBheRo4t1Dt+SfrrSt2kf
-----END PRIVATE KEY-----
-----BEGIN CERTIFICATE-----
MIIBQjCB6QIUVEbUUskKnVJR8m6R8h5TBi+bZfEwCgYIKoZIzj0EAwIwIzEhMB8G
A1UEAwwYcmFmdGN0bC1lYzQ3OTMzOTdlODc0NDVmMCAXDTI2MTIyNjEyMzk0OFoY
DzIxMjYxMjAyMTIzOTQ4WjAjMSEwHwYDVQQDDBhyYWZ0Y3RsLWVjNDc5MzM5N2U4
NzQ0NWYwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNCAAR1+DcjHHh6ABY8LgRG0Z7T
lNzJKRyifECVZ1lRj/Lf6na7UDm3etiaxtnAvSVrPs3lBheRo4t1Dt+SfrrSt2kf
MAoGCCqGSM49BAMCA0gAMEUCIQDaZ6is09OQaj8jjp3D7OoC6uoczBUptYo05Zd6
F5mCsAIgR8cC9kQuQFXUjKoh8YQht5KstoAN7MYJdHIHNOIA+oc=
-----END CERTIFICATE-----
""")


def write_secret(path: Path | str, *secrets: Secret) -> None:
    """Create or replace a secret file that holds `secrets`, by default `KEY_A`."""
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        os.fchmod(file.fileno(), 0o600)
        file.write(b"".join(secret.pem for secret in secrets or (KEY_A,)))
