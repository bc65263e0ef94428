# Works with files in a bucket that s3fs-fuse has mounted, and compares them after a new mount. Needs /dev/fuse.

mount_bucket() {
    AWSACCESSKEYID=$AWS_ACCESS_KEY_ID AWSSECRETACCESSKEY=$AWS_SECRET_ACCESS_KEY s3fs files mnt -o "url=$AWS_ENDPOINT_URL"
}
describe() { (cd "$1" && stat -c '%n %a %s %Y' small large); }

python-aws -m awscli s3 mb s3://files
mkdir mnt tree
echo hello >tree/small
# Above 25 MB, s3fs uploads in parts.
head -c 30000000 /dev/urandom >tree/large
chmod 640 tree/small
touch -d 2020-01-02 tree/*
trap 'fusermount -uz mnt' EXIT
mount_bucket
tar -c tree | tar -x -C mnt
mkdir mnt/copied
cp -p tree/* mnt/copied
mv mnt/copied mnt/moved
fusermount -u mnt
mount_bucket
test ! -e mnt/copied
diff -r tree mnt/tree
diff -r tree mnt/moved
# Version 1.90 drops the times that tar sets, with MinIO too.
test "$(describe tree)" = "$(describe mnt/moved)"
