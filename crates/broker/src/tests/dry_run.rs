//! A dry run returns what the real run would, and changes nothing.

use bbq_types::SettingsField;

use super::*;

fn to(dead: &str) -> QueueSettings {
    QueueSettings { dead_letter_queue: Some(dead.parse().unwrap()), ..QueueSettings::default() }
}

/// The resulting settings, or the error message.
fn outcome(response: Result<QueueView, BrokerError>) -> Result<QueueSettings, String> {
    response.map(|view| view.record.settings).map_err(|error| error.to_string())
}

async fn all(rig: &Rig) -> Vec<(QueueName, QueueSettings)> {
    let window = PageRequest { from: String::new(), count: 100 };
    let page = rig.handle.list(window, String::new()).await.unwrap();
    page.items.into_iter().map(|view| (view.record.name, view.record.settings)).collect()
}

#[tokio::test]
async fn a_dry_run_returns_the_real_result_and_changes_nothing() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    rig.create(QueueSettings::default()).await;
    rig.publish(&"jobs".parse().unwrap(), &["kept"]).await;
    let paused = QueueSettings { paused: true, ..QueueSettings::default() };
    for (name, settings) in [
        ("new", to("later")),
        ("new", to("later")),
        ("new", paused),
        ("later", to("new")),
        ("own", to("own")),
    ] {
        let name: QueueName = name.parse().unwrap();
        let before = all(&rig).await;
        let dry = outcome(rig.handle.try_create(name.clone(), settings.clone().into(), RunMode::Dry).await);
        assert_eq!(all(&rig).await, before, "{name}");
        assert_eq!(dry, outcome(rig.handle.create(name, settings).await));
    }
    let fifo = QueueSettings { ordering: bbq_types::Ordering::Fifo, ..QueueSettings::default() };
    for (name, field, settings) in [
        ("jobs", SettingsField::DeadLetterQueue, to("new")),
        ("jobs", SettingsField::Ordering, fifo),
        ("new", SettingsField::DeadLetterQueue, to("jobs")),
        ("nobody", SettingsField::DeadLetterQueue, to("jobs")),
    ] {
        let name: QueueName = name.parse().unwrap();
        let patch = Patch::new(vec![field], settings);
        let before = all(&rig).await;
        let dry = rig.handle.try_update(name.clone(), patch.clone(), RunMode::Dry).await;
        let dry = outcome(dry.map(|updated| updated.view));
        assert_eq!(all(&rig).await, before, "{name}");
        assert_eq!(dry, outcome(rig.handle.update(name, patch).await));
    }
    assert_eq!(all(&rig).await.len(), 2);
    rig.stop().await;
}
