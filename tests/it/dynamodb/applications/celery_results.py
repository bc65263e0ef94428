"""A Celery worker stores the results of tasks and of a chord in DynamoDB, which deletes them when they expire."""

import os
import pathlib
import subprocess
import sys
import time

import boto3
from celery import Celery, chord

TTL_SECONDS = 15
BACKEND = f"dynamodb://@us-east-1/celery?ttl_seconds={TTL_SECONDS}"

app = Celery("celery_results", broker="filesystem://", backend=BACKEND)
app.conf.broker_transport_options = {"data_folder_in": "queue", "data_folder_out": "queue"}


@app.task
def divide(dividend, divisor):
    return dividend // divisor


@app.task
def total(numbers):
    return sum(numbers)


def main():
    client = boto3.client("dynamodb")
    os.mkdir("queue")
    # The first use of the backend creates the table and enables TTL.
    assert app.AsyncResult("unknown").state == "PENDING"
    assert client.describe_time_to_live(TableName="celery")["TimeToLiveDescription"]["TimeToLiveStatus"] == "ENABLED"
    command = [sys.executable, "-B", "-m", "celery", "--app", "celery_results", "worker", "--concurrency", "2"]
    worker = subprocess.Popen(command, env=os.environ | {"PYTHONPATH": str(pathlib.Path(__file__).parent)})
    try:
        result = divide.delay(84, 2)
        assert result.get(timeout=120) == 42
        assert isinstance(divide.delay(1, 0).get(timeout=120, propagate=False), ZeroDivisionError)
        assert chord(divide.s(10 * number, 10) for number in range(10))(total.s()).get(timeout=120) == 45
    finally:
        worker.terminate()
        worker.wait()
    deadline = time.monotonic() + TTL_SECONDS + 120
    while app.backend.get(app.backend.get_key_for_task(result.id)):
        assert time.monotonic() < deadline, "the result has not expired"
        time.sleep(0.2)


if __name__ == "__main__":
    main()
