"""django-storages publishes files. Only `uploads/` of the bucket `media` is public."""

import os
from urllib.request import urlopen

from django.conf import settings
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage as storage

options = {"bucket_name": "media", "location": "uploads", "default_acl": "public-read", "querystring_auth": False}
settings.configure(STORAGES={"default": {"BACKEND": "storages.backends.s3.S3Storage", "OPTIONS": options}})

# The largest file is uploaded in parts.
for size in [0, 1000, 9_000_000]:
    content = os.urandom(size)
    name = storage.save("a cat.png", ContentFile(content))
    url = storage.url(name)
    assert "?" not in url and urlopen(url).read() == content, url
    storage.delete(name)
    assert not storage.exists(name)
