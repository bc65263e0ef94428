# DVC stores two revisions of a directory as versions of the same keys, and gets the first back. Run with `sh -ex`.

export DVC_NO_ANALYTICS=1 DVC_SITE_CACHE_DIR=$PWD/site-cache
dvc() { python-data -m dvc "$@"; }

mc mb --with-versioning q/datasets
mkdir -p project/data && cd project
dvc init --no-scm
dvc remote add --default store s3://datasets/project
dvc remote modify store version_aware true
for revision in first second; do
    echo $revision >data/labels.csv
    dvc add data
    dvc push
    grep version_id data.dvc
    cp data.dvc ../$revision.dvc
done

rm -r data .dvc/cache
cp ../first.dvc data.dvc
dvc pull
test "$(cat data/labels.csv)" = first
cd ..
test "$(mc cat q/datasets/project/data/labels.csv)" = second
