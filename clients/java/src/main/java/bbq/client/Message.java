package bbq.client;

import bbq.v1.IfExists;
import com.google.protobuf.ByteString;
import java.time.Duration;
import java.time.Instant;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import tools.jackson.core.type.TypeReference;

/**
 * A message body with its options: {@code Message.of("hello").priority(5).attribute("from",
 * "Ann")}.
 *
 * <p>Immutable: each setter returns a copy. A null argument throws {@link NullPointerException}. A
 * string with a lone surrogate, which UTF-8 cannot encode, throws {@link IllegalArgumentException}.
 */
public final class Message {
  private final bbq.v1.Message wire;

  /** Null unless this is the job of a {@link Kind}, and the application has not chosen its id. */
  private final String randomId;

  private Message(bbq.v1.Message wire) {
    this(wire, null);
  }

  private Message(bbq.v1.Message wire, String randomId) {
    this.wire = wire;
    this.randomId = randomId;
  }

  /** Returns the job of a {@link Kind}, which has a default id until {@link #id(String)}. */
  static Message ofJob(bbq.v1.Message wire) {
    return new Message(wire, RandomId.generate()).with(wire);
  }

  /** Returns a copy with these fields, and with the default id that suits them. */
  private Message with(bbq.v1.Message changed) {
    if (randomId == null) {
      return new Message(changed);
    }
    String id = randomId;
    if (changed.getIfExists() == IfExists.IF_EXISTS_REPLACE) {
      // The missing id is a mistake, which the server reports.
      id = "";
    } else if (!changed.getDeduplicationId().isEmpty()) {
      // A duplicate is not stored, so a random id would name no job.
      id = changed.getDeduplicationId();
    }
    return new Message(changed.toBuilder().setId(id).build(), randomId);
  }

  boolean hasRandomId() {
    return id().equals(randomId);
  }

  /** Creates a message whose body is this text in UTF-8. */
  public static Message of(String body) {
    return new Message(bbq.v1.Message.newBuilder().setBody(Utf8.encode("the body", body)).build());
  }

  /** Creates a message with a copy of this body, which may be empty. */
  public static Message of(byte[] body) {
    return new Message(bbq.v1.Message.newBuilder().setBody(ByteString.copyFrom(body)).build());
  }

  /**
   * Creates a message whose body is this value as JSON, with the attribute {@code content-type:
   * application/json}. Jackson 3 encodes it, so its annotations apply; times are written in ISO
   * 8601.
   *
   * @throws IllegalArgumentException if JSON cannot represent the value, as with NaN or a cycle
   */
  public static Message ofJson(Object value) {
    Objects.requireNonNull(value, "value");
    return new Message(
        bbq.v1.Message.newBuilder()
            .setBody(Json.encode(value))
            .putAttributes("content-type", "application/json")
            .build());
  }

  static Message of(bbq.v1.Message wire) {
    return new Message(wire);
  }

  bbq.v1.Message wire() {
    return wire;
  }

  /** Adds or replaces an attribute. A message has at most 64, with 64 KiB in total. */
  public Message attribute(String name, String value) {
    return with(
        wire.toBuilder()
            .putAttributes(
                Utf8.check("an attribute's name", name), Utf8.check("an attribute", value))
            .build());
  }

  /**
   * Sets the ordering key, at most 256 bytes. A BY_KEY queue delivers the messages of one key in
   * order.
   */
  public Message orderingKey(String key) {
    return with(wire.toBuilder().setOrderingKey(Utf8.check("the ordering key", key)).build());
  }

  /**
   * Sets the fairness key, at most 256 bytes: typically a tenant's id. In an UNORDERED queue the
   * keys take turns. Other queues reject it with {@code FAIRNESS_KEY_NOT_SUPPORTED}.
   */
  public Message fairnessKey(String key) {
    return with(wire.toBuilder().setFairnessKey(Utf8.check("the fairness key", key)).build());
  }

  /** Sets the priority, from 0 (the default) to 9. Higher priorities are delivered first. */
  public Message priority(int priority) {
    return with(wire.toBuilder().setPriority(priority).build());
  }

  /** Delays the first delivery, by at most 10 years. Overrides {@link #deliverAt(Instant)}. */
  public Message delay(Duration delay) {
    return with(wire.toBuilder().clearDeliverAt().setDelay(Times.wire(delay)).build());
  }

  /**
   * Delays the first delivery until this time on the server's clock, at most 10 years ahead. A time
   * in the past means no delay. Overrides {@link #delay(Duration)}.
   */
  public Message deliverAt(Instant time) {
    return with(wire.toBuilder().clearDelay().setDeliverAt(Times.wire(time)).build());
  }

  /** Makes the message expire if it is not delivered within this time. */
  public Message timeToLive(Duration time) {
    return with(wire.toBuilder().setTimeToLive(Times.wire(time)).build());
  }

  /**
   * Sets an id of at most 256 bytes. Within the queue's deduplication window, messages with the
   * same id are stored once.
   */
  public Message deduplicationId(String id) {
    return with(
        wire.toBuilder().setDeduplicationId(Utf8.check("the deduplication id", id)).build());
  }

  /**
   * Names the message within its queue, for {@link Client#getMessage} and {@link
   * Client#cancelMessage}: at most 256 bytes; empty means no id. While a message with this id is
   * unfinished, another one is not stored and is reported as a {@link Published#duplicate}, unless
   * it has {@link #replace}.
   */
  public Message id(String id) {
    return new Message(wire.toBuilder().setId(Utf8.check("the id", id)).build());
  }

  /**
   * Makes the message take the place of an unfinished one with its {@link #id(String) id}, which it
   * must have. If that one is running, it may finish but is not retried, and this one waits until
   * then.
   */
  public Message replace() {
    return with(wire.toBuilder().setIfExists(IfExists.IF_EXISTS_REPLACE).build());
  }

  /**
   * Sets the type of the job, such as {@code send_invoice}, for a queue that carries several. It is
   * shown in lists, logs and spans. At most 128 bytes, without control characters.
   */
  public Message kind(String kind) {
    return with(wire.toBuilder().setKind(Utf8.check("the kind", kind)).build());
  }

  /** Returns a copy of the body. */
  public byte[] body() {
    return wire.getBody().toByteArray();
  }

  /**
   * Returns the body decoded as UTF-8.
   *
   * @throws Permanent if it is not UTF-8, so that a worker dead-letters the message
   */
  public String text() {
    return Utf8.decode("the body", wire.getBody(), Permanent::new);
  }

  /**
   * Decodes the body as JSON, whatever its {@code content-type}. Unknown fields are ignored. A
   * missing field of a record is 0, false, null or an empty {@code Optional}, and so is a null
   * field.
   *
   * @throws Permanent if the body is not JSON of this type, or is {@code null}
   * @throws IllegalArgumentException if Jackson cannot create this type at all
   */
  public <T> T json(Class<T> type) {
    return Json.decode(wire.getBody(), type);
  }

  /** Like {@link #json(Class)}, for a generic type. */
  public <T> T json(TypeReference<T> type) {
    return Json.decode(wire.getBody(), type.getType());
  }

  /** Returns the attributes as an unmodifiable map. */
  public Map<String, String> attributes() {
    return wire.getAttributesMap();
  }

  /** Returns the ordering key, or an empty string. */
  public String orderingKey() {
    return wire.getOrderingKey();
  }

  /** Returns the fairness key, or an empty string. */
  public String fairnessKey() {
    return wire.getFairnessKey();
  }

  /** Returns the priority, 0 to 9. */
  public int priority() {
    return wire.getPriority();
  }

  /** Returns the delivery delay, if set. */
  public Optional<Duration> delay() {
    return wire.hasDelay() ? Optional.of(Times.duration(wire.getDelay())) : Optional.empty();
  }

  /** Returns the time of the first delivery, if set. */
  public Optional<Instant> deliverAt() {
    return wire.hasDeliverAt() ? Optional.of(Times.instant(wire.getDeliverAt())) : Optional.empty();
  }

  /** Returns the time to live, if set. */
  public Optional<Duration> timeToLive() {
    return wire.hasTimeToLive()
        ? Optional.of(Times.duration(wire.getTimeToLive()))
        : Optional.empty();
  }

  /** Returns the deduplication id, or an empty string. */
  public String deduplicationId() {
    return wire.getDeduplicationId();
  }

  /** Returns the id, or an empty string. */
  public String id() {
    return wire.getId();
  }

  /** Returns the type of the job, or an empty string. */
  public String kind() {
    return wire.getKind();
  }

  /** Whether {@link #replace} is set. */
  public boolean replaces() {
    return wire.getIfExists() == IfExists.IF_EXISTS_REPLACE;
  }

  @Override
  public boolean equals(Object other) {
    return other instanceof Message message && wire.equals(message.wire);
  }

  @Override
  public int hashCode() {
    return wire.hashCode();
  }

  /** Shows the size of the body instead of its content, which may be secret or large. */
  @Override
  public String toString() {
    return "Message[" + wire.getBody().size() + " bytes, attributes=" + attributes().keySet() + "]";
  }
}
