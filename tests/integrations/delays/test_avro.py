"""The HTTP API's two JSON encodings of Avro, compared with fastavro."""

import io
import json
from datetime import UTC, date, datetime, time
from decimal import Decimal
from uuid import UUID

import fastavro

from tests.integrations.delays.test_http import v2
from tests.integrations.registry.clients import read
from tests.integrations.registry.servers import call, record


def logical(base, name, /, **attributes):
    return {"type": base, "logicalType": name, **attributes}


PRICE = logical("bytes", "decimal", precision=9, scale=2)
PRICES = [Decimal(text) for text in ("123.45", "0.50", "19.99", "-0.01", "0.00", "32230.93", "9999999.99")]
MOMENT = datetime(1965, 3, 4, 5, 6, 7, 8000, UTC)
CASES = [
    ("boolean", [True, False]),
    ("int", [-(2**31), 2**31 - 1]),
    ("long", [-(2**63), 2**63 - 1]),
    ("float", [0.1, -3e38]),
    ("double", [0.1 + 0.2, 5e-324, -0.0]),
    ("bytes", [b"", b"19.99", bytes(range(256))]),
    ("string", ["", "Müller\n😀"]),
    ({"type": "fixed", "name": "x.F", "size": 2}, [b"\0\xff"]),
    ({"type": "enum", "name": "x.E", "symbols": ["A", "B"]}, ["B"]),
    ({"type": "array", "items": PRICE}, [[], PRICES]),
    ({"type": "map", "values": "long"}, [{}, {"map": 1}]),
    ({"type": "map", "values": {"type": "map", "values": "int"}}, [{}]),
    (record("x.Inner", a="null", b=["int", "long", "double", "string"]), [{"a": None, "b": value} for value in (1, 2**40, 0.5, "1")]),
    (PRICE, PRICES),
    (PRICE | {"type": "fixed", "name": "D", "size": 4}, PRICES),
    (logical("string", "uuid"), [UUID(int=7)]),
    (logical("int", "date"), [date(1965, 3, 4)]),
    (logical("int", "time-millis"), [time(1, 2, 3)]),
    (logical("long", "time-micros"), [time(1, 2, 3, 4)]),
    (logical("fixed", "duration", name="Span", size=12), [bytes(range(12))]),
    *((logical("long", f"timestamp-{unit}"), [MOMENT]) for unit in ("millis", "micros")),
    *((logical("long", f"local-timestamp-{unit}"), [MOMENT.replace(tzinfo=None)]) for unit in ("millis", "micros")),
]


def binary(kind, value):
    out = io.BytesIO()
    fastavro.schemaless_writer(out, record("R", v=kind), {"v": value})
    return out.getvalue()


def post(cluster, kind, value, query=""):
    body = {"value_schema": json.dumps(record("R", v=kind)), "records": [{"value": {"v": value}}]}
    return call(cluster.api_port(), "POST", f"/topics/t{query}", body, **v2("avro"))


def prepare(cluster):
    cluster.create_topic("t", 1, {})
    cluster.rest("PUT", "/config", {"compatibility": "NONE"})


def test_standard_json_is_stored_as_fastavro_writes_it_or_refused_with_the_remedy(cluster):
    prepare(cluster)
    expected = []
    for kind, values in CASES + [(["null", kind], [None, *values]) for kind, values in CASES]:
        for value in values:
            text = io.StringIO()
            fastavro.json_writer(text, record("R", v=kind), [{"v": value}])
            for query in ("", "?avro_encoding=standard"):
                status, response = post(cluster, kind, json.loads(text.getvalue())["v"], query)
                if status == 200:
                    expected.append(binary(kind, value))
                else:
                    assert not query and ("decimal" in str(kind) or value == {}), response
                    assert status == 422 and "avro_encoding=standard" in response["message"], response
    assert [message.value()[5:] for message in read(cluster, "t")] == expected


def test_text_keeps_its_meaning_without_a_selection(cluster):
    prepare(cluster)
    cases = [(PRICE, "9.99"), (PRICE, 12), (PRICE, "12345"), (PRICE | {"precision": 38}, "19.99"), (["null", PRICE], "12")]
    assert [post(cluster, *case)[0] for case in cases] == [200] * len(cases)
    assert post(cluster, [PRICE, {"type": "map", "values": "string"}], {"bytes": "09"})[0] == 422
    assert [message.value()[5:] for message in read(cluster, "t")] == [binary(kind, Decimal(value)) for kind, value in cases]


def test_the_request_overrides_the_setting(start):
    cluster = start(settings={"kafka.rest_avro_encoding": "standard"})
    prepare(cluster)
    assert [post(cluster, PRICE, "09", query)[0] for query in ("", "?avro_encoding=text", "?avro_encoding=other")] == [200, 200, 422]
    assert post(cluster, PRICE, "19.99")[0] == post(cluster, ["null", PRICE], "12")[0] == 422
    assert [message.value()[5:] for message in read(cluster, "t")] == [binary(PRICE, Decimal(text)) for text in ("123.45", "9")]
