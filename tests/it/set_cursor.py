"""Prints all values of a set with the textbook getFirstMatch/getNextMatch loop. Usage:

    python3 set_cursor.py http://127.0.0.1:7480 friends ann [BEARER-TOKEN]
"""

import base64
import json
import sys
import urllib.parse
import urllib.request

base_url, table, key = sys.argv[1:4]
headers = {"Authorization": "Bearer " + sys.argv[4]} if len(sys.argv) > 4 else {}


class Cursor:
    def __init__(self, value, after):
        self.value = value.encode() if isinstance(value, str) else base64.b64decode(value["base64"])
        self.after = after

    def getValue(self):
        return self.value


def match(key, after):
    """Returns a cursor at the next value, or None. Skips empty pages, which cover only removed values."""
    while after is not None:
        query = {"limit": 1, **after}
        path = "/v1/values/%s/%s?%s" % (table, urllib.parse.quote(key, safe=""), urllib.parse.urlencode(query))
        with urllib.request.urlopen(urllib.request.Request(base_url + path, headers=headers)) as response:
            page = json.load(response)
        after = {"after": page["next"]} if page["next"] else None
        if page["values"]:
            return Cursor(page["values"][0], after)
    return None


def getFirstMatch(key):
    return match(key, {})


def getNextMatch(key, cursor):
    return match(key, cursor.after)


cursor = getFirstMatch(key)
while cursor is not None:
    value = cursor.getValue()
    print(value.decode())
    cursor = getNextMatch(key, cursor)
