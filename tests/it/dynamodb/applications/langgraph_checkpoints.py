"""LangGraph saves checkpoints, resumes an interrupted graph from them, lists them and deletes a thread."""

import operator
from typing import Annotated, TypedDict

import boto3
from langgraph.graph import START, StateGraph
from langgraph.types import Command, interrupt
from langgraph_checkpoint_aws import DynamoDBSaver

TURNS = 10

table = boto3.resource("dynamodb").create_table(
    TableName="checkpoints",
    KeySchema=[{"AttributeName": "PK", "KeyType": "HASH"}, {"AttributeName": "SK", "KeyType": "RANGE"}],
    AttributeDefinitions=[{"AttributeName": name, "AttributeType": "S"} for name in ["PK", "SK"]],
    BillingMode="PAY_PER_REQUEST",
)
table.wait_until_exists()


class State(TypedDict):
    log: Annotated[list[str], operator.add]


def graph():
    """Returns a new graph, which knows of earlier runs only through the table."""
    builder = StateGraph(State)
    builder.add_sequence([("draft", lambda _: {"log": ["draft"]}), ("review", lambda _: {"log": [interrupt("ok?")]})])
    return builder.add_edge(START, "draft").compile(checkpointer=DynamoDBSaver(table_name=table.name))


first, second = ({"configurable": {"thread_id": name}} for name in ["first", "second"])
expected = []
for turn in range(TURNS):
    graph().invoke({"log": [f"question {turn}"]}, first)
    assert graph().get_state(first).next == ("review",)
    expected += [f"question {turn}", "draft", f"answer {turn}"]
    assert graph().invoke(Command(resume=f"answer {turn}"), first) == {"log": expected}
graph().invoke({"log": ["other"]}, second)

history = list(graph().get_state_history(first))
assert [state.metadata["step"] for state in history] == list(range(4 * TURNS - 2, -2, -1)), history
assert len(list(graph().get_state_history(first, limit=3))) == 3
assert graph().get_state(history[-4].config).values == {"log": expected[:3]}

graph().checkpointer.delete_thread("first")
assert graph().get_state(first).values == {}
assert graph().get_state(second).values == {"log": ["other", "draft"]}
