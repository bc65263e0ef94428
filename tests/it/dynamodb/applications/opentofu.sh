# Two OpenTofu applies compete for one state, which is in S3 and locked in DynamoDB. Run with `sh -ex`.

aws s3 mb s3://state
aws dynamodb create-table --table-name locks --billing-mode PAY_PER_REQUEST \
    --attribute-definitions AttributeName=LockID,AttributeType=S --key-schema AttributeName=LockID,KeyType=HASH

for name in first second; do
    mkdir $name
    # The provisioner runs under the lock. It fails if the other one is running, and waits for the file `proceed`.
    cat >$name/main.tf <<END
terraform {
  backend "s3" {
    bucket                      = "state"
    key                         = "production.tfstate"
    dynamodb_table              = "locks"
    skip_credentials_validation = true
    skip_requesting_account_id  = true
  }
}

resource "terraform_data" "deployment" {
  triggers_replace = "$name"
  provisioner "local-exec" {
    command = "cd .. && mkdir running && timeout 120 sh -c 'until [ -e proceed ]; do sleep 0.1; done' && rmdir running"
  }
}
END
    tofu -chdir=$name init
done

wait_until() { timeout 120 sh -c "until $1; do sleep 0.1; done"; }

tofu -chdir=first apply -auto-approve &
first=$!
wait_until '[ -d running ]'
if tofu -chdir=second apply -auto-approve 2>refused; then exit 1; fi
grep 'Error acquiring the state lock' refused
grep ConditionalCheckFailedException refused
grep OperationTypeApply refused

tofu -chdir=second apply -auto-approve -no-color -lock-timeout=120s >second.log &
second=$!
wait_until "grep -q 'Acquiring state lock' second.log"
touch proceed
wait $first
wait $second
# The second apply replaced the resource of the first, so it has read the state that the first one wrote.
grep '1 added, 0 changed, 1 destroyed' second.log
tofu -chdir=second plan -detailed-exitcode

# The lock is gone, and the only item is the digest of the state.
digest=$(aws s3 cp s3://state/production.tfstate - | md5sum | cut -d' ' -f1)
[ "$(aws dynamodb scan --table-name locks --query '[Count, Items[0].Digest.S]' --output text)" = "1	$digest" ]
