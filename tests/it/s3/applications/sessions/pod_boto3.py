"""A pod that stores an object with boto3. Usage: python3 pod_boto3.py KEY"""

import sys

import boto3

boto3.client("s3").put_object(Bucket="lake", Key=sys.argv[1], Body=b"hello")
