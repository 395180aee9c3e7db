"""Which namespace a request belongs to."""

import pytest
from bbq_client import proto
from bbq_client._namespaces import namespace_of


@pytest.mark.parametrize(
    ("request_", "namespace"),
    [
        (proto.PublishRequest(queue="a/q"), "a"),
        (proto.PublishRequest(topic="A.b_c-9/t", routing_key="x/y"), "A.b_c-9"),
        (proto.PublishRequest(queue="q"), ""),
        (proto.AckRequest(queue="/q"), ""),
        (proto.AckRequest(queue="a\r\nb/q"), ""),
        (proto.AckRequest(queue="ж/q"), ""),
        (proto.GetQueueRequest(name="a/q"), "a"),
        (proto.DeleteTopicRequest(name="a/t"), "a"),
        (proto.CreateBindingRequest(topic="a/t", binding=proto.Binding(queue="b/q")), "a"),
        (proto.ListQueuesRequest(prefix="a/"), "a"),
        (proto.ListQueuesRequest(prefix="a"), ""),
        (proto.WatchStatsRequest(prefix="a/q"), "a"),
        (proto.TransactRequest(acks=[proto.AckRequest(queue="a/q")]), "a"),
        (proto.TransactRequest(publishes=[proto.PublishRequest(topic="b/t")]), "b"),
        (proto.CreateScheduleRequest(name="a/s"), "a"),
        (proto.ListSchedulesRequest(queue="a/q"), "a"),
        (proto.RedriveMessagesRequest(queue="a/q"), "a"),
        (proto.TransactRequest(), ""),
        (proto.CreateTokenRequest(name="a/b"), ""),
        (proto.GetServerRequest(), ""),
    ],
)
def test_the_namespace_is_that_of_the_first_queue_or_topic(request_: object, namespace: str) -> None:
    assert namespace_of(request_) == namespace
