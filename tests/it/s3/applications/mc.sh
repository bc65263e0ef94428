# MinIO's client publishes a bucket and prefixes, and adds lifecycle rules. Run with `sh -ex`.

# Checks the statuses of anonymous requests: three objects, the bucket's listing, and the listing of `a/`.
expect() {
    statuses=$(for path in /a/file /b/file /file '' '?prefix=a/'; do
        curl --silent --output /dev/null --write-out '%{http_code} ' "$AWS_ENDPOINT_URL/files$path"
    done)
    test "$statuses" = "$* "
}

timeout 60 mc ready q
mc mb q/files
for key in a/file b/file file; do echo hello | mc pipe --quiet q/files/$key; done
expect 403 403 403 403 403

mc anonymous set download q/files
mc anonymous get q/files | grep 'is `download`'
expect 200 200 200 200 200
mc anonymous set none q/files
expect 403 403 403 403 403

mc anonymous set download q/files/a/
expect 200 403 403 403 200
mc anonymous set download q/files/b/
expect 200 200 403 403 200
test "$(mc anonymous list q/files | sort | xargs)" = 'files/a/* => readonly files/b/* => readonly'
mc anonymous set none q/files/a/
for permission in upload public; do
    mc anonymous set $permission q/files 2>&1 | grep -i 'unable to set.*statement'
done
expect 403 200 403 403 403

mc ilm rule add --expire-days 7 --tags 'kind=draft' q/files
mc ilm rule add --expire-days 1 --tags 'kind=scratch&team=web' --prefix a/ q/files
mc ilm rule export q/files >rules
grep -F '"Filter":{"Tag":{"Key":"kind","Value":"draft"}}' rules
grep -F '"And":{"Prefix":"a/","Tags":[{"Key":"kind","Value":"scratch"},{"Key":"team","Value":"web"}]}' rules
mc rb --force q/files

mc mb q/history
mc version enable q/history
mc version info q/history | grep 'is enabled'
echo first | mc pipe --quiet q/history/file
# The times in a listing are whole seconds.
sleep 1 && before=$(date -u +%FT%TZ) && sleep 1
echo second | mc pipe --quiet q/history/file
mc rm q/history/file
test "$(mc ls --versions q/history | grep -o 'v[0-9] [A-Z]*' | xargs)" = 'v3 DEL v2 PUT v1 PUT'
test "$(mc cat --rewind "$before" q/history/file)" = first
for content in second first; do
    mc undo q/history/file
    test "$(mc cat q/history/file)" = $content
done
mc ilm rule add --noncurrent-expire-days 30 --noncurrent-expire-newer 5 --expire-delete-marker q/history
mc version suspend q/history 2>&1 | grep NoncurrentVersionExpiration
mc rb --force q/history
