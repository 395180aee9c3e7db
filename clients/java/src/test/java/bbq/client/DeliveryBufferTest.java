package bbq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.List;
import java.util.OptionalLong;
import org.junit.jupiter.api.Test;

/** Tests when a stream pauses and which messages go back to their queue. The test supplies the time. */
class DeliveryBufferTest {
  private static final long MS = 1_000_000;
  private DeliveryBuffer buffer = new DeliveryBuffer(2, 3);

  @Test
  void thePrefetchMakesRoomOnlyForLeasedMessages() {
    add(0, "a", "b", "c", "d", "e");
    assertFalse(buffer.isFull());
    add(0, "f");
    assertTrue(buffer.isFull());
    buffer.clear();
    add(0, "", "", "");
    assertTrue(buffer.isFull());
    buffer.removeFirst();
    assertFalse(buffer.isFull());
  }

  @Test
  void oneOverdueMessageReturnsAllLeasedOnesThatHaveNoFreeSlot() {
    add(0, "a", "b");
    add(49, "", "c");
    assertEquals(OptionalLong.of(50 * MS), buffer.overdueAt());
    assertEquals(List.of(), removeOverdue(1, 49));
    assertEquals(List.of("b", "c"), removeOverdue(1, 50));
    assertEquals(List.of("a", ""), List.of(buffer.removeFirst().receipt(), buffer.removeFirst().receipt()));
  }

  @Test
  void aLostMessageTakesNoSlot() {
    add(0, "lost", "a", "b");
    buffer.first().markLost("it has expired");
    assertEquals(List.of("b"), removeOverdue(1, 50));
  }

  @Test
  void nothingIsReturnedWithFreeSlotsOrWithoutAPrefetch() {
    add(0, "a", "b");
    assertEquals(List.of(), removeOverdue(2, 1_000));
    buffer = new DeliveryBuffer(2, 0);
    add(0, "a", "b");
    assertEquals(List.of(), removeOverdue(0, 1_000));
  }

  private void add(long atMs, String... receipts) {
    for (String receipt : receipts) {
      buffer.add(new Delivery(Server.delivery(receipt, Server.LEASE), null, null), atMs * MS);
    }
  }

  private List<String> removeOverdue(int keep, long atMs) {
    return buffer.removeOverdue(() -> keep, atMs * MS).stream().map(Delivery::receipt).toList();
  }
}
