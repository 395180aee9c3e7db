#!/usr/bin/env python3
"""Sends seeded, generated values from each client to each client; see clients/conformance/values.md.

    values.py [--seed N] [--count N] CLIENT_DIRECTORY...

A value must arrive equal, or be refused by its sender or its receiver. A value that is `required` must arrive.
"""

import argparse
import math
import random
import struct
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from pathlib import Path

type Value = None | bool | int | float | Decimal | str | datetime | list[Value] | dict[Value, Value]

TIMEOUT = 600
NUMBER_TYPES = ("any", "int", "float", "float32")
TEXTS = [
    "",
    "\0",
    '"\\/',
    "\r\n",
    "\x7f\x80",
    "\ufeffa",
    "\ufffd",
    "\u2028",
    "e\u0301",
    "🔥",
    "<&>",
    "__proto__",
]
TEXTS += ["1e999", "-0", '"9007199254740993']
SURROGATES = ["\ud800", "a\udfffb", "\udd25\ud83d"]
NOT_UTF_8 = [b"caf\xe9", b"\xc0\xaf", b"\xed\xa0\x80", b"\xf0\x9f\x94", b"\xf4\x90\x80\x80"]
INTEGERS = [0, -1, 3889108265204450030, 3889108265204450000, 10**18, 10**20, 10**23, 10**400]
INTEGERS += [
    sign * 2**bits + step for bits in (24, 31, 53, 60, 63, 64) for sign in (1, -1) for step in (-1, 0, 1)
]
FLOATS = [0.0, -0.0, 0.1, 3.0, 1 / 3, 5e-324, 1e-50, 1e18, 1e21, 1e23, 1e39, sys.float_info.max]
# The shortest digits of these are not the nearest, or are a tie.
FLOATS += [2.0**-44, 2.0**53, 2.0**60, -(2.0**63), 2.0**50 + 0.25, 2.0**50 + 0.75]
DECIMALS = ["1.10", "99999999999999.99", "9007199254740993.0", "0.1000000000000000000001", "1E+999", "1E-999"]


@dataclass(frozen=True)
class Case:
    value: Value
    # The types as which it is read, and those of them as which it must arrive.
    types: tuple[str, ...] = ("any",)
    required: tuple[str, ...] = ()
    ways: tuple[str, ...] = ("argument", "body")


def random_float(rng: random.Random) -> float:
    number: float = struct.unpack("d", rng.randbytes(8))[0]
    usual = [round(rng.uniform(-1e6, 1e6), 2), rng.random(), rng.uniform(2**50, 2**70)]
    return rng.choice([number, *usual] if math.isfinite(number) else usual)


def random_text(rng: random.Random) -> str:
    planes = [range(0x80), range(0xD800), range(0xE000, 0x110000)]
    return "".join(chr(rng.choice(rng.choice(planes))) for _ in range(rng.randrange(6)))


def random_json(rng: random.Random, depth: int) -> Value:
    """A value that every language can hold."""
    if depth > 0 and rng.random() < 0.6:
        items = [random_json(rng, depth - 1) for _ in range(rng.randrange(4))]
        return rng.choice([items, {rng.choice([random_text(rng), *TEXTS]): item for item in items}])
    integer = rng.getrandbits(rng.randrange(64)) * rng.choice([1, -1])
    scalars: list[Value] = [None, rng.random() < 0.5, integer, random_float(rng), random_text(rng)]
    return rng.choice(scalars)


def cases(rng: random.Random, count: int) -> Iterator[Case]:
    integers = [rng.getrandbits(rng.randrange(20, 90)) * rng.choice([1, -1]) for _ in range(count)]
    for integer in INTEGERS + integers:
        limits = {"any": 2**63, "int": 2**63, "float": 2**53, "float32": 2**24}
        required = tuple(name for name, limit in limits.items() if -limit <= integer < limit)
        yield Case(integer, NUMBER_TYPES, required)
    for number in FLOATS + [random_float(rng) for _ in range(count)]:
        yield Case(number, NUMBER_TYPES, ("any", "float"))
    for number in (0.1, 19.99, struct.unpack("f", struct.pack("f", rng.random()))[0]):
        yield Case(number, ("float32",), ("float32",))
    decimals = [f"{rng.getrandbits(rng.randrange(40, 80))}E-{rng.randrange(1, 20)}" for _ in range(count)]
    for digits in DECIMALS + decimals:
        yield Case(Decimal(digits), NUMBER_TYPES)
    for number in (0.1, rng.random()):
        # As C's "%.17g" writes a float.
        yield Case(Decimal(f"{number:.17g}"), ("any", "float"), ("any", "float"))
    for text in TEXTS + [random_text(rng) for _ in range(count)]:
        yield Case(text, required=("any",), ways=("argument", "body", "text"))
    for text in SURROGATES:
        yield Case(text, ways=("argument", "body", "text"))
        yield Case({text: 1})
    odd: list[Value] = [math.nan, math.inf, -math.inf, {7: 19}, {7: 1, "7": 2}]
    for value in odd:
        yield Case([value])
    for _ in range(count):
        yield Case([random_json(rng, 3)], required=("any",))
    yield Case(datetime.fromisoformat("2028-03-01T00:30+01:00"), ("time", "any"), ("time", "any"))
    yield Case(datetime.fromisoformat("1971-03-01T00:30-00:44:30"), ("time", "any"))
    for _ in range(count):
        zone = timezone(timedelta(minutes=15 * rng.randint(-48, 56)))
        time = datetime(1900, 1, 1, tzinfo=zone) + timedelta(microseconds=rng.getrandbits(53))
        yield Case(time, ("time", "any"), ("time", "any"))


def notation(value: Value) -> str:
    match value:
        case None:
            return "null:"
        case bool():
            return f"bool:{value}".lower()
        case int():
            return f"int:{value}"
        case float():
            return f"float:{value!r}".replace("inf", "Infinity").replace("nan", "NaN")
        case Decimal():
            return f"decimal:{value}"
        case str():
            return "text:" + ",".join(str(ord(character)) for character in value)
        case datetime():
            return f"time:{value.isoformat()}"
        case list():
            return " ".join([f"list:{len(value)}", *map(notation, value)])
        case dict():
            return " ".join(
                [f"map:{len(value)}", *(notation(part) for item in value.items() for part in item)]
            )


def parse(words: Iterator[str]) -> Value:
    tag, _, rest = next(words).partition(":")
    match tag:
        case "null":
            return None
        case "bool":
            return rest == "true"
        case "int":
            return int(rest)
        case "float":
            return float(rest)
        case "decimal":
            return Decimal(rest)
        case "text":
            return "".join(chr(int(point)) for point in rest.split(",") if point)
        case "time":
            return datetime.fromisoformat(rest)
        case "list":
            return [parse(words) for _ in range(int(rest))]
        case "map":
            return {parse(words): parse(words) for _ in range(int(rest))}
    raise ValueError(f"no tag {tag!r}")


def is_equal(sent: Value, got: Value, read_as: str) -> bool:
    match sent, got:
        case (bool(), _) | (_, bool()):
            return sent is got
        case (int() | float() | Decimal()) as before, (int() | float() | Decimal()) as after:
            return is_same_number(before, after, read_as)
        case datetime() as time, str() as text:
            return is_equal(time, datetime.fromisoformat(text), read_as)
        case datetime() as time, datetime() as other:
            return time.isoformat() == other.isoformat()
        case list() as items, list() as others:
            return len(items) == len(others) and all(is_equal(*pair, read_as) for pair in zip(items, others))
        case dict() as members, dict() as found:
            return members.keys() == found.keys() and all(
                is_equal(member, found[key], read_as) for key, member in members.items()
            )
    return sent == got


def is_same_number(sent: float | Decimal, got: float | Decimal, read_as: str) -> bool:
    if sent == got:
        return sent != 0 or read_as == "int" or math.copysign(1, sent) == math.copysign(1, got)
    if not isinstance(got, float) or not math.isfinite(got) or got == 0:
        return False
    is_exact_type = (
        isinstance(sent, int) and read_as == "any" or isinstance(sent, float) and read_as != "float32"
    )
    if is_exact_type:
        return False
    # A float stands for a decimal, such as 0.1, if the two agree in all digits of the decimal.
    written = Decimal(str(sent))
    _, digits, exponent = written.as_tuple()
    zeros = len(digits) - len(bytes(digits).rstrip(b"\0"))
    return 2 * abs(Fraction(written) - Fraction(got)) <= Fraction(10) ** (int(exponent) + zeros)


def ask(client: Path, requests: list[str]) -> dict[str, tuple[str, str]]:
    """The verdict and the rest of the answer to each request, from one process."""
    requests = list(dict.fromkeys(requests))
    command = [str(client / "conformance/run"), "--scenario", "values"]
    lines = "".join(f"{request}\n" for request in requests)
    run = subprocess.run(command, input=lines.encode(), capture_output=True, timeout=TIMEOUT, check=False)
    answers = [line.decode().partition(" ")[::2] for line in run.stdout.splitlines()]
    verdicts = {verdict for verdict, _ in answers}
    if run.returncode != 0 or len(answers) != len(requests) or verdicts - {"ok", "refused", "absent"}:
        sys.exit(f"{client.name} answered {len(answers)} of {len(requests)}: {run.stderr[-4000:].decode()}")
    return dict(zip(requests, answers))


def send_request(case: Case, way: str) -> str:
    return f"send {way} {'time' if isinstance(case.value, datetime) else 'any'} {notation(case.value)}"


def check(clients: list[Path], all_cases: list[Case]) -> Iterator[str]:
    """Yields each violation."""
    trips = [(case, way) for case in all_cases for way in case.ways]
    malformed = [f"read text any {body.hex()}" for body in NOT_UTF_8]
    for way, frame in (("body", b'"%s"'), ("argument", b'{"args":["%s"]}')):
        malformed += [f"read {way} any {(frame % body).hex()}" for body in NOT_UTF_8]
    with ThreadPoolExecutor(2) as pool:
        sent = pool.map(ask, clients, [[send_request(*trip) for trip in trips]] * len(clients))
        reads = []
        for sender, answers in zip(clients, sent):
            for case, way in trips:
                verdict, body = answers[send_request(case, way)]
                if verdict == "ok":
                    reads += [(sender, case, kind, f"read {way} {kind} {body}") for kind in case.types]
                elif verdict == "refused" and case.required:
                    yield f"{sender.name} did not send {case.value!a} as {way}"
        requests = malformed + [request for *_, request in reads]
        received = list(pool.map(ask, clients, [requests] * len(clients)))

    arrived: Counter[tuple[str, str]] = Counter()
    for receiver, answers in zip(clients, received):
        for request in malformed:
            if answers[request][0] == "ok":
                yield f"{receiver.name} took bytes that are not UTF-8: {request}"
        for sender, case, kind, request in reads:
            verdict, words = answers[request]
            trip = f"{sender.name} to {receiver.name}, {request.split()[1]} as {kind}: {case.value!a}"
            if verdict == "ok":
                arrived[sender.name, receiver.name] += 1
                if not is_equal(case.value, got := parse(iter(words.split())), kind):
                    yield f"{trip} arrived as {got!a}"
            elif verdict == "refused" and kind in case.required:
                yield f"{trip} was refused"
    if len(arrived) < len(clients) ** 2:
        yield f"values arrived only between {sorted(arrived)}"
    print(f"{arrived.total()} values arrived between {len(arrived)} pairs of clients")


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--count", type=int, default=40, help="the generated values of each sort")
    parser.add_argument("clients", type=Path, nargs="+")
    options = parser.parse_args()
    violations = list(check(options.clients, list(cases(random.Random(options.seed), options.count))))
    if violations:
        sys.exit("\n".join([*violations, f"{len(violations)} violations with --seed {options.seed}"]))


if __name__ == "__main__":
    main()
