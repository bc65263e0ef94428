# The AWS CLI manages a table, pages through items, and reports errors. Run with `sh -ex`.

equal() { [ "$1" = "$2" ]; }
db() { aws --output text dynamodb "$@"; }

aws --version | grep '^aws-cli/2'
arn=$(db create-table --table-name Music --billing-mode PAY_PER_REQUEST --deletion-protection-enabled \
    --attribute-definitions AttributeName=artist,AttributeType=S AttributeName=track,AttributeType=N \
    --key-schema AttributeName=artist,KeyType=HASH AttributeName=track,KeyType=RANGE --query TableDescription.TableArn)
db wait table-exists --table-name Music
db tag-resource --resource-arn "$arn" --tags Key=team,Value=audio
equal "$(db list-tags-of-resource --resource-arn "$arn" --query 'Tags[0].Value')" audio

puts=$(seq -s, -f '{"PutRequest": {"Item": {"artist": {"S": "Bach"}, "track": {"N": "%g"}}}}' 25)
db batch-write-item --request-items "{\"Music\": [$puts]}"
tracks=$(db query --table-name Music --key-condition-expression 'artist = :a AND track > :t' --page-size 4 \
    --expression-attribute-values '{":a": {"S": "Bach"}, ":t": {"N": "8"}}' --query 'Items[].track.N')
equal "$(echo $tracks)" "$(seq -s ' ' 9 25)"
equal "$(aws dynamodb scan --table-name "$arn" --select COUNT --page-size 7 --query Count)" 25

key='{"artist": {"S": "Bach"}, "track": {"N": "1"}}'
for sum in 9007199254740993 18014398509481986; do
    equal "$(db update-item --table-name Music --key "$key" --update-expression 'ADD plays :n' --return-values ALL_NEW \
        --expression-attribute-values '{":n": {"N": "9007199254740993"}}' --query Attributes.plays.N)" $sum
done
db put-item --table-name Music --item "$key" --condition-expression 'attribute_not_exists(artist)' 2>&1 |
    grep ConditionalCheckFailedException
db delete-item --table-name Music --key "$key"
equal "$(db get-item --table-name Music --key "$key")" ""

db delete-table --table-name Music 2>&1 | grep ValidationException
db update-table --table-name Music --no-deletion-protection-enabled
db delete-table --table-name Music
db wait table-not-exists --table-name Music
equal "$(db list-tables)" ""
