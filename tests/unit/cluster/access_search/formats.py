"""The forms in which collectors and shippers store a line of the access log."""

import json


def changed(text, **fields):
    return json.dumps(json.loads(text) | fields, sort_keys=True)


def docker(text):
    return json.dumps({"log": f"{text}\n", "stream": "stdout"})


def split_by_runtime(text):
    records = f"stdout P {text[:50]}", "stderr F other output", f"stdout F {text[50:]}"
    return "\n".join(f"2027-01-01T09:00:00.1Z {record}" for record in records)


WRAPPERS = {
    "plain": str,
    "syslog": "Jan 01 09:00:00 host sh[12]: {}".format,
    "kubectl": "[pod/stele-0/node] 2027-01-01T09:00:00Z {}\r".format,
    "after a hole": "    \0\0{}".format,
    "journal": lambda text: json.dumps({"_PID": "12", "MESSAGE": text}),
    "pretty journal": lambda text: json.dumps({"MESSAGE": text, "_PID": "12"}, indent=1),
    "journal bytes": lambda text: json.dumps({"MESSAGE": [*f"{text}\r".encode()]}),
    "docker": docker,
    "cri": split_by_runtime,
    "sorted": changed,
    "tagged": lambda text: f"stele: [1798794000.1, {changed(text, host='h')}]",
    "nested": lambda text: json.dumps({"event": json.loads(text), "host": "h"}),
    "wrapped twice": lambda text: json.dumps({"message": docker(text)}),
    "in a stream": lambda text: json.dumps({"streams": [{"values": [["1798794000", text]]}]}),
    "event replaced": lambda text: changed(text, event={"dataset": "stele"}),
    "node replaced": lambda text: changed(text, node={"name": "h"}, log=text),
    "time rewritten": lambda text: text.replace('"timest', '"@timest').replace('Z"', '000+00:00"'),
}
