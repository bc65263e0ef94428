"""The rows of each interface."""

from typing import Any

from ..rows import Interface
from .commands import COMMANDS
from .dynamodb import DYNAMODB
from .http import HTTP
from .python import PYTHON
from .s3 import S3
from .sts import STS

INTERFACES: list[Interface[Any]] = [HTTP, S3, DYNAMODB, STS, PYTHON, COMMANDS]
