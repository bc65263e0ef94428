// The AWS SDK for Go v2, which takes the endpoint and the key from the environment.
package main

import (
	"context"
	"errors"
	"log"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/aws-sdk-go-v2/feature/dynamodb/attributevalue"
	db "github.com/aws/aws-sdk-go-v2/service/dynamodb"
	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	ctx, table, id := context.Background(), aws.String("Orders"), aws.String("ID")
	client := db.NewFromConfig(must(config.LoadDefaultConfig(ctx)))
	must(client.CreateTable(ctx, &db.CreateTableInput{
		TableName:            table,
		BillingMode:          types.BillingModePayPerRequest,
		KeySchema:            []types.KeySchemaElement{{AttributeName: id, KeyType: types.KeyTypeHash}},
		AttributeDefinitions: []types.AttributeDefinition{{AttributeName: id, AttributeType: "N"}},
	}))
	must(db.NewTableExistsWaiter(client).WaitForOutput(ctx, &db.DescribeTableInput{TableName: table}, time.Minute))
	create := func(number int) error {
		item := must(attributevalue.MarshalMap(map[string]any{"ID": number, "Notes": []any{"paid", true}}))
		put := types.Put{TableName: table, Item: item, ConditionExpression: aws.String("attribute_not_exists(ID)")}
		_, err := client.TransactWriteItems(ctx, &db.TransactWriteItemsInput{TransactItems: []types.TransactWriteItem{{Put: &put}}})
		return err
	}
	must(0, errors.Join(create(1), create(2), create(4)))
	var canceled *types.TransactionCanceledException
	if err := create(1); !errors.As(err, &canceled) || *canceled.CancellationReasons[0].Code != "ConditionalCheckFailed" {
		log.Fatal("the condition did not fail: ", err)
	}
	sum := 0
	for pages := db.NewScanPaginator(client, &db.ScanInput{TableName: table, Limit: aws.Int32(2)}); pages.HasMorePages(); {
		var orders []struct{ ID int }
		must(0, attributevalue.UnmarshalListOfMaps(must(pages.NextPage(ctx)).Items, &orders))
		for _, order := range orders {
			sum += order.ID
		}
	}
	if sum != 7 {
		log.Fatal("the IDs add up to ", sum)
	}
	must(client.DeleteTable(ctx, &db.DeleteTableInput{TableName: table}))
}
