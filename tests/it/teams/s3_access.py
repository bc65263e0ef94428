"""Runs each row of s3_rows.py as the callers that must be denied, and then as those that must be allowed."""

import functools
import hashlib
import itertools
import re

import botocore.session
from botocore import xform_name
from botocore.config import Config
from s3_rows import ANY_FOLDER, BUCKET, KEY, LISTING, ROWS, SERVICE

from cluster import REGION, ROOT, policy, post_form, response_of, statement

LEVELS = ["read", "write", "admin"]
INSIDE = "raw/"
# This name begins with that of the granted folder.
OUTSIDE = "raw-private/"
DENIED = "AccessDenied"
CONTENT = b"content"
EVERYTHING = statement("Allow", "*", "*")


class Fixture:
    """The things that a request can name, as arguments for boto3. The owner creates each one when it is first used."""

    def __init__(self, owner, number, folder):
        self.owner = owner
        self.folder = folder
        self.number = number
        self.etag = f'"{hashlib.md5(CONTENT).hexdigest()}"'
        self.bucket = {"Bucket": "lake" if folder == INSIDE else "lake-private"}
        self.config = {"Bucket": "lake-config"}
        self.new_bucket = {"Bucket": f"lake-new-{number}"}
        self.listing = {"Bucket": "lake", "Prefix": folder, "Delimiter": "/"}
        self.new = {"Bucket": "lake", "Key": f"{folder}target/{number}-new"}
        self.name = {"Bucket": "lake", "Key": f"{folder}target/{number}"}

    def put(self, name, **more):
        return name | {"VersionId": self.owner.put_object(**name, Body=CONTENT, **more)["VersionId"]}

    @functools.cached_property
    def versions(self):
        return [self.put(self.name, Tagging=f"{name}=yes") for name in ("old", "latest")]

    @property
    def old(self):
        return self.versions[0]

    @property
    def latest(self):
        return self.versions[1]

    @property
    def object(self):
        return without_version(self.latest)

    @functools.cached_property
    def source_version(self):
        return self.put({"Bucket": "lake", "Key": f"{self.folder}source/{self.number}"})

    @functools.cached_property
    def tagged_source_version(self):
        return self.put({"Bucket": "lake", "Key": f"{self.folder}source/{self.number}-tagged"}, Tagging="source=yes")

    @property
    def source(self):
        return without_version(self.source_version)

    @property
    def tagged_source(self):
        return without_version(self.tagged_source_version)

    @functools.cached_property
    def upload(self):
        return self.name | {"UploadId": self.owner.create_multipart_upload(**self.name)["UploadId"]}

    @functools.cached_property
    def completion(self):
        etag = self.owner.upload_part(**self.upload, PartNumber=1, Body=b"part")["ETag"]
        return self.upload | {"MultipartUpload": {"Parts": [{"PartNumber": 1, "ETag": etag}]}}

    @functools.cached_property
    def empty_bucket(self):
        self.owner.create_bucket(Bucket=f"lake-empty-{self.number}")
        return {"Bucket": f"lake-empty-{self.number}"}


def without_version(arguments):
    return {"Bucket": arguments["Bucket"], "Key": arguments["Key"]}


def statements(effect, row, arguments, folder):
    """Returns a statement for each action of a row. It names the narrowest resource that AWS has for the action."""
    result = []
    for action in row.actions.split():
        *is_source, action = action.split(":")
        more = {}
        if row.rule == KEY:
            resource = f"lake/{folder}{'source' if is_source else 'target'}/*"
        elif row.rule == LISTING:
            resource = "lake"
            more = {"Condition": {"StringLike": {"s3:prefix": f"{folder}*"}}} if effect == "Allow" else {}
        elif folder == OUTSIDE:
            resource = f"{arguments.get('Bucket', 'lake')}/{folder}*"
        else:
            resource = arguments.get("Bucket", "*")
        result.append(statement(effect, f"s3:{action}", resource, **more))
    return result


class S3Table:
    def __init__(self, cluster, owner):
        self.cluster = cluster
        self.owner_key = owner
        self.owner = cluster.client("s3", owner)
        # The fixtures of the denied requests have the number 0.
        buckets = ["lake", "lake-config", "lake-new-0", "lake-empty-0"]
        folders = " ".join(f"bucket:{bucket}/{INSIDE}*" for bucket in buckets)
        self.folder = {level: cluster.add_key(f"folder-{level}", f"{level} {folders}") for level in LEVELS}
        self.whole = {level: cluster.add_key(f"whole-{level}", f"{level} bucket:lake*") for level in LEVELS}
        self.session = functools.cache(cluster.assume)
        # One client changes its credentials, because creating one for each session would take most of the time.
        session = botocore.session.Session()
        session.set_credentials(*owner)
        self.credentials = session.get_credentials()
        config = Config(retries={"total_max_attempts": 1}, signature_version="s3v4")
        self.s3 = session.create_client("s3", REGION, endpoint_url=cluster.url("s3"), config=config)

    def populate(self):
        owner = self.owner
        for bucket in "lake", "lake-private", "lake-config":
            owner.create_bucket(Bucket=bucket, ObjectOwnership="ObjectWriter")
        owner.put_bucket_versioning(Bucket="lake", VersioningConfiguration={"Status": "Enabled"})
        # Each configuration differs from the one that its row puts.
        bucket = {"Bucket": "lake-config"}
        cors = {"AllowedMethods": ["GET"], "AllowedOrigins": ["*"]}
        owner.put_bucket_cors(**bucket, CORSConfiguration={"CORSRules": [cors]})
        rule = {"Status": "Enabled", "Filter": {"Prefix": "first/"}, "Expiration": {"Days": 1}}
        owner.put_bucket_lifecycle_configuration(**bucket, LifecycleConfiguration={"Rules": [rule]})
        public = statement("Allow", "s3:GetObject", "lake-config/first/*", Principal="*")
        owner.put_bucket_policy(**bucket, Policy=policy(public))
        owner.put_bucket_tagging(**bucket, Tagging={"TagSet": [{"Key": "first", "Value": "yes"}]})
        owner.put_public_access_block(**bucket, PublicAccessBlockConfiguration={"IgnorePublicAcls": True})

    def state(self):
        """Returns everything that a row could change."""
        owner = self.owner
        versions = owner.list_object_versions(Bucket="lake")
        uploads = owner.list_multipart_uploads(Bucket="lake")
        state = [owner.list_buckets(), versions, uploads]
        for version in versions["Versions"]:
            state.append(owner.get_object_tagging(Bucket="lake", Key=version["Key"], VersionId=version["VersionId"]))
        for upload in uploads["Uploads"]:
            state.append(owner.list_parts(Bucket="lake", Key=upload["Key"], UploadId=upload["UploadId"]))
        for row in ROWS:
            if row.rule in (BUCKET, ANY_FOLDER) and row.level == "read":
                state.append(response_of(getattr(owner, xform_name(row.operation)), Bucket="lake-config"))
        volatile = {"ResponseMetadata": None, "Error": None}
        return [response | volatile for response in state]

    def outcome(self, key, row, arguments):
        """Returns the code of the error, or `None`."""
        self.credentials.access_key, self.credentials.secret_key, self.credentials.token = key
        if row.operation == "PostObject":
            conditions = [{name: value} for name, value in arguments.get("Fields", {}).items()]
            fields = {"Fields": dict(arguments.get("Fields", {})), "Conditions": conditions}
            response = post_form(self.s3.generate_presigned_post(**arguments | fields))
            return None if response.status == 204 else re.search("<Code>(.*?)<", response.data.decode())[1]
        response = response_of(getattr(self.s3, xform_name(row.operation)), **arguments)
        (error,) = response.get("Errors") or [response.get("Error", {})]
        # The response to a HEAD request has only its status.
        return DENIED if error.get("Code") == "403" else error.get("Code")

    def narrowed(self, *statements):
        """Returns a session of the owner with a policy."""
        return self.session(self.owner_key, "owner", policy(*statements))

    def denied_requests(self, row, inside, outside):
        """Yields a description, a key and arguments for each request that must be denied."""
        arguments = row.arguments(inside)
        for denial in statements("Deny", row, arguments, INSIDE):
            yield f"a session with {denial}", self.narrowed(EVERYTHING, denial), arguments
        yield "a session for the neighbor", self.narrowed(*statements("Allow", row, arguments, OUTSIDE)), arguments
        if row.rule == SERVICE:
            return
        if row.level != "read":
            lower = LEVELS[LEVELS.index(row.level) - 1]
            yield f"{lower} on the folder", self.folder[lower], arguments
            yield f"{lower} on the bucket", self.whole[lower], arguments

        beyond = [arguments if row.rule == BUCKET else row.arguments(outside)]
        if "CopySource" in arguments:
            (other,) = beyond
            beyond = [arguments | {"CopySource": other["CopySource"]}, other | {"CopySource": arguments["CopySource"]}]
        admin = self.folder["admin"]
        for request in beyond:
            yield "admin on the folder", admin, request
            yield "its session", self.session(admin, "folder-admin"), request
            yield "its session that allows everything", self.session(admin, "folder-admin", policy(EVERYTHING)), request
            if row.rule != BUCKET:
                yield "a session for the folder", self.narrowed(*statements("Allow", row, arguments, INSIDE)), request

    def allowed_callers(self, row):
        """Yields a description for each caller that must be allowed, and a function from arguments to its key."""
        kind = "whole" if row.rule == BUCKET else "folder"
        key = getattr(self, kind)[row.level]
        yield f"{row.level} on the {kind}", lambda _: key
        yield "its session", lambda _: self.session(key, f"{kind}-{row.level}")
        yield "a session with the actions", lambda request: self.narrowed(*statements("Allow", row, request, INSIDE))

    def run(self):
        """Returns the problems."""
        source = (ROOT / "src/api/s3/operations.rs").read_text().split("\noperations! {")[1].split("\n}")[0]
        operations = {row.split(":")[0].strip() for row in source.split(";")[:-1]}
        unmatched = operations ^ {row.operation for row in ROWS}
        assert not unmatched, f"each S3 operation needs a row in s3_rows.py: {unmatched}"

        self.populate()
        problems = []
        inside, outside = (Fixture(self.owner, 0, folder) for folder in (INSIDE, OUTSIDE))
        denied = [(row, *request) for row in ROWS for request in self.denied_requests(row, inside, outside)]
        before = self.state()
        for row, caller, key, arguments in denied:
            if (code := self.outcome(key, row, arguments)) != DENIED:
                problems.append(f"{row.name} by {caller} must be denied, but got {code}: {arguments}")
        changes = [(old, new) for old, new in itertools.zip_longest(before, self.state()) if old != new]
        problems += [f"a denied request has changed {old} to {new}" for old, new in changes]

        numbers = itertools.count(1)
        for row in ROWS:
            for caller, key_for in self.allowed_callers(row):
                arguments = row.arguments(inside if row.level == "read" else Fixture(self.owner, next(numbers), INSIDE))
                if (code := self.outcome(key_for(arguments), row, arguments)) != row.error:
                    problems.append(f"{row.name} by {caller} must be allowed, but got {code}: {arguments}")
        return problems
