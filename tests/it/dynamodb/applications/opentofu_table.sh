# OpenTofu creates, changes and destroys a table with indexes, TTL and a stream. Run with `sh -ex`.

# Writes the configuration and applies it, after which the plan must be empty: apply INDEX_KEY VIEW_TYPE
apply() {
    cat >main.tf <<END
terraform {
  required_providers {
    aws = { source = "registry.terraform.io/hashicorp/aws" }
  }
}

# The provider would otherwise ask STS.
provider "aws" {
  skip_credentials_validation = true
  skip_requesting_account_id  = true
}

resource "aws_dynamodb_table" "orders" {
  name             = "orders"
  billing_mode     = "PAY_PER_REQUEST"
  hash_key         = "customer"
  range_key        = "id"
  stream_enabled   = true
  stream_view_type = "$2"
  tags             = { team = "shop" }

  dynamic "attribute" {
    for_each = { customer = "S", id = "S", total = "N", $1 = "S" }
    content {
      name = attribute.key
      type = attribute.value
    }
  }
  local_secondary_index {
    name            = "by-total"
    range_key       = "total"
    projection_type = "KEYS_ONLY"
  }
  global_secondary_index {
    name               = "by-$1"
    projection_type    = "INCLUDE"
    non_key_attributes = ["note"]
    key_schema {
      attribute_name = "$1"
      key_type       = "HASH"
    }
  }
  ttl {
    attribute_name = "expires"
    enabled        = true
  }
}
END
    [ -d .terraform ] || tofu init -plugin-dir "${DYNAMODB_CLIENTS:?}/plugins"
    tofu apply -auto-approve -no-color
    tofu plan -detailed-exitcode -no-color
}

apply state NEW_IMAGE
aws dynamodb put-item --table-name orders --item '{"customer": {"S": "ada"}, "id": {"S": "1"}, "city": {"S": "Oslo"}}'

# The table must stay, so the new index finds the item.
apply city KEYS_ONLY
[ "$(aws dynamodb scan --table-name orders --index-name by-city --query Count)" = 1 ]
stream=$(aws dynamodb describe-table --table-name orders --query Table.LatestStreamArn --output text)
aws dynamodbstreams describe-stream --stream-arn "$stream" | grep '"StreamViewType": "KEYS_ONLY"'

tofu destroy -auto-approve -no-color
[ "$(aws dynamodb list-tables --output text)" = "" ]
