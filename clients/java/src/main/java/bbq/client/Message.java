package bbq.client;

import com.fasterxml.jackson.core.type.TypeReference;
import com.google.protobuf.ByteString;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;

/**
 * A message body with its options: {@code Message.of("hello").priority(5).attribute("from", "Ann")}.
 *
 * <p>Immutable: each setter returns a copy. A null argument throws {@link NullPointerException}.
 */
public final class Message {
  private final bbq.v1.Message wire;

  private Message(bbq.v1.Message wire) {
    this.wire = wire;
  }

  /** Creates a message whose body is this text in UTF-8. */
  public static Message of(String body) {
    return new Message(bbq.v1.Message.newBuilder().setBody(ByteString.copyFromUtf8(body)).build());
  }

  /** Creates a message with a copy of this body, which may be empty. */
  public static Message of(byte[] body) {
    return new Message(bbq.v1.Message.newBuilder().setBody(ByteString.copyFrom(body)).build());
  }

  /**
   * Creates a message whose body is this value as JSON, with the attribute {@code content-type:
   * application/json}. Jackson 2 encodes it, so its annotations apply; times are written in ISO 8601.
   *
   * @throws IllegalArgumentException if JSON cannot represent the value, as with NaN or a cycle
   */
  public static Message ofJson(Object value) {
    Objects.requireNonNull(value, "value");
    return new Message(bbq.v1.Message.newBuilder().setBody(Json.encode(value))
        .putAttributes("content-type", "application/json").build());
  }

  static Message of(bbq.v1.Message wire) {
    return new Message(wire);
  }

  bbq.v1.Message wire() {
    return wire;
  }

  /** Adds or replaces an attribute. A message has at most 64, with 64 KiB in total. */
  public Message attribute(String name, String value) {
    return new Message(wire.toBuilder().putAttributes(name, value).build());
  }

  /** Sets the ordering key, at most 256 bytes. A BY_KEY queue delivers the messages of one key in order. */
  public Message orderingKey(String key) {
    return new Message(wire.toBuilder().setOrderingKey(key).build());
  }

  /**
   * Sets the fairness key, at most 256 bytes: typically a tenant's id. In an UNORDERED queue the keys take
   * turns. Other queues reject it with {@code FAIRNESS_KEY_NOT_SUPPORTED}.
   */
  public Message fairnessKey(String key) {
    return new Message(wire.toBuilder().setFairnessKey(key).build());
  }

  /** Sets the priority, from 0 (the default) to 9. Higher priorities are delivered first. */
  public Message priority(int priority) {
    return new Message(wire.toBuilder().setPriority(priority).build());
  }

  /** Delays the first delivery, by at most 30 days. */
  public Message delay(Duration delay) {
    return new Message(wire.toBuilder().setDelay(Times.wire(delay)).build());
  }

  /** Makes the message expire if it is not delivered within this time. */
  public Message timeToLive(Duration time) {
    return new Message(wire.toBuilder().setTimeToLive(Times.wire(time)).build());
  }

  /**
   * Sets an id of at most 256 bytes. Within the queue's deduplication window, messages with the same id are
   * stored once.
   */
  public Message deduplicationId(String id) {
    return new Message(wire.toBuilder().setDeduplicationId(id).build());
  }

  /** Returns a copy of the body. */
  public byte[] body() {
    return wire.getBody().toByteArray();
  }

  /** Returns the body decoded as UTF-8. */
  public String text() {
    return wire.getBody().toString(StandardCharsets.UTF_8);
  }

  /**
   * Decodes the body as JSON, whatever its {@code content-type}. Unknown fields are ignored.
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

  /** Returns the time to live, if set. */
  public Optional<Duration> timeToLive() {
    return wire.hasTimeToLive() ? Optional.of(Times.duration(wire.getTimeToLive())) : Optional.empty();
  }

  /** Returns the deduplication id, or an empty string. */
  public String deduplicationId() {
    return wire.getDeduplicationId();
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
