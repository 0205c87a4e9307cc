"""consoles.py JAVA…: sends the admin requests that Kafka consoles use, and compares the responses with `timberline` output.

JAVA… is the command that starts Consoles.java. Requires TIMBERLINE (the binary), TIMBERLINE_BOOTSTRAP and KAFKA (the Kafka listeners).
"""

import base64
import collections
import json
import os
import subprocess
import sys
import uuid

TOPIC = "shown"
GROUPS = ["classic", "consumer"]
# The results of the calls that do not depend on the test's topic.
OTHERS = {
    "access lists": "SecurityDisabledException",
    "features": "[share.version, transaction.version]",
    "producers": "[1, 1, 1]",
    "quotas": "{}",
    "reassignments": "{}",
    "transaction": "TransactionalIdNotFoundException",
    "users": "{}",
}

Answers = dict[str, dict[str, str]]


def timberline(*arguments: str):
    command = [os.environ["TIMBERLINE"], *arguments, "-o", "json"]
    return json.loads(subprocess.run(command, check=True, capture_output=True, text=True).stdout)


def own() -> Answers:
    """The same answers as those of Consoles.java, from `timberline`."""
    answers: Answers = collections.defaultdict(dict)
    addresses = os.environ["KAFKA"].split(",")
    for broker in timberline("cluster", "brokers"):
        answers["brokers"][str(broker["id"])] = f"{addresses[broker['id'] - 1]} {broker['rack']}"
        answers["broker configuration"][str(broker["id"])] = "true"
    brokers = sorted(answers["brokers"])
    leader = timberline("cluster", "health")["controller_id"]
    answers["metadata quorum"][""] = f"leader {leader} voters [{', '.join(brokers)}]"
    for one in timberline("topic", "list"):
        topic = timberline("topic", "describe", one["name"])
        answers["topics"][one["name"]] = base64.urlsafe_b64encode(uuid.UUID(topic["topic_id"]).bytes).decode().rstrip("=")
    topic = timberline("topic", "describe", TOPIC)
    for one in topic["partitions"]:
        number = str(one["partition"])
        answers["partitions"][number] = (
            f"leader {one['leader']} replicas {sorted(one['replicas'])} in sync {sorted(one['in_sync'])}"
        )
        answers["earliest"][number] = str(one["log_start_offset"])
        answers["latest"][number] = str(one["high_watermark"])
        for broker in one["replicas"]:
            answers["replicas"][f"{broker} {number}"] = str(one["size_bytes"])
    for one in topic["config"]:
        answers["topic configuration"][one["key"]] = one["value"] + ("" if one["source"] == "default" else " changed")
    for one in timberline("group", "list"):
        answers["groups"][one["group"]] = one["state"].capitalize()
    for name in GROUPS:
        group = timberline("group", "describe", name)
        answers["group"][name] = f"{name.capitalize()}, coordinator {group['coordinator']}"
        for one in group["members"]:
            answers["members"][name] = f"{one['client']} {one['member']} {one['assigned'][TOPIC]}"
        for one in group["partitions"]:
            answers["committed"][f"{name} {one['partition']}"] = str(one["committed"])
    transactions = sorted(one["transactional_id"] for one in timberline("transaction", "list"))
    answers["transactions"][""] = f"[{', '.join(transactions)}]"
    for call, answer in OTHERS.items():
        answers[call][""] = answer
    return answers


def main() -> None:
    with subprocess.Popen(
        [*sys.argv[1:], os.environ["KAFKA"], TOPIC], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as console:
        assert console.stdin and console.stdout
        answers: Answers = collections.defaultdict(dict)
        for line in iter(console.stdout.readline, "end\n"):
            if not line:
                sys.exit("the console ended before it had asked all")
            call, subject, value = line.rstrip("\n").split("\t")
            answers[call][subject] = value
        expected = own()
        # Kafka's tools are also told of keys that change nothing.
        told = answers["topic configuration"]
        answers["topic configuration"] = {key: told.get(key, "") for key in expected["topic configuration"]}
        console.stdin.close()
    wrong = [call for call in sorted(answers.keys() | expected.keys()) if answers[call] != expected[call]]
    for call in wrong:
        print(f"{call}: the console is told {answers[call]}, timberline says {expected[call]}")
    sys.exit(1 if wrong else 0)


if __name__ == "__main__":
    main()
