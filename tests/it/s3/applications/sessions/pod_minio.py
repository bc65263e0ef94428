"""A pod that stores an object with MinIO's SDK, which names no role and no session. Usage: python3 pod_minio.py KEY"""

import io
import os
import pathlib
import sys

from minio import Minio
from minio.credentials import WebIdentityProvider

endpoint = os.environ["AWS_ENDPOINT_URL"]
token = pathlib.Path(os.environ["AWS_WEB_IDENTITY_TOKEN_FILE"]).read_text()
# The SDK asks for a session that lasts as long as the token.
reply = {"access_token": token, "expires_in": 7 * 24 * 3600}
provider = WebIdentityProvider(jwt_provider_func=lambda: reply, sts_endpoint=endpoint)
client = Minio(endpoint.removeprefix("http://"), secure=False, credentials=provider)
client.put_object("lake", sys.argv[1], io.BytesIO(b"hello"), 5)
