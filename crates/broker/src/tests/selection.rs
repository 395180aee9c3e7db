//! Deleting and moving individual messages that another caller may have removed in the meantime.

use bbq_types::SubQueue;

use super::*;

/// A delayed message is stored in a different sub-queue than the other messages of its priority.
#[tokio::test]
async fn selecting_a_removed_message_does_not_remove_another_one() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    rig.publish(&queue, &["a"]).await;
    let delayed = Envelope { delay: Millis(1), ..Envelope::default() };
    rig.handle.publish(queue.clone(), vec![Content::new(&delayed, b"late")]).await.unwrap();
    rig.publish(&queue, &["b", "c"]).await;
    let found = rig.handle.find(queue.clone(), vec![Sequence(2)], 1 << 20).await.unwrap().items.remove(0);
    assert!(found.sub_queue.is_delayed() && found.sub_queue != SubQueue::default());
    let size = found.message.content.size();
    let chosen = || SelectedMessage { sequence: Sequence(2), size, sub_queue: found.sub_queue };
    let delete = async |candidates| rig.handle.delete_messages(queue.clone(), candidates).await.unwrap();
    assert_eq!(delete(vec![chosen(), chosen()]).await, 1);
    assert_eq!(delete(vec![chosen()]).await, 0, "the message is already deleted");
    let target: QueueName = "elsewhere".parse().unwrap();
    rig.handle.create(target.clone(), QueueSettings::default()).await.unwrap();
    let relocation = MessageMove {
        body: None,
        message: found.message.clone(),
        sub_queue: found.sub_queue,
        to: target,
        if_replaced: crate::IfReplaced::Skip,
    };
    let moved = rig.handle.move_messages(queue.clone(), vec![relocation]).await.unwrap();
    assert_eq!(moved.messages, 0);
    let mut stream = rig.subscribe(&queue, 10).await;
    assert_eq!(next(&mut stream, 3).await, pairs(&["a", "b", "c"], 1));
    rig.stop().await;
}
