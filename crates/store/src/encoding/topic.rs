//! The encoding of topics and bindings, as rows and as journal commands.
//!
//! ```text
//! tree       key                            value
//! topics     | name |                       | version u8 = 1 | created at u64 |
//! bindings   | topic name | 0 | id u64 |    | version u8 = 1 | binding |
//! ```
//!
//! Names contain no zero byte, so a topic's bindings are adjacent and ordered by id.

use bbq_types::{
    Attributes, Binding, BindingKey, QueueId, RoutingPattern, Timestamp, TopicCommand, TopicName,
};

use super::{Input, Malformed, put_bytes, put_varint, to_u64};

const VERSION: u8 = 1;

pub(crate) fn topic_key(name: &TopicName) -> Vec<u8> {
    name.as_str().as_bytes().to_vec()
}

pub(crate) fn encode_topic(created_at: Timestamp) -> Vec<u8> {
    let mut out = vec![VERSION];
    out.extend_from_slice(&created_at.0.to_be_bytes());
    out
}

pub(crate) fn decode_topic(key: &[u8], value: &[u8]) -> Result<(TopicName, Timestamp), Malformed> {
    let mut input = Input::new(value);
    input.version(VERSION)?;
    let created_at = Timestamp(input.u64()?);
    input.finish()?;
    Ok((parse_topic_name(key)?, created_at))
}

pub(crate) fn binding_key((topic, id): &BindingKey) -> Vec<u8> {
    let mut key = topic_key(topic);
    key.push(0);
    key.extend_from_slice(&id.to_be_bytes());
    key
}

pub(crate) fn encode_binding(binding: &Binding) -> Vec<u8> {
    let mut out = vec![VERSION];
    put_binding(&mut out, binding);
    out
}

pub(crate) fn decode_binding(key: &[u8], value: &[u8]) -> Result<(BindingKey, Binding), Malformed> {
    let name_end = key.iter().position(|&byte| byte == 0).ok_or(Malformed("invalid binding key"))?;
    let mut id_input = Input::new(&key[name_end + 1..]);
    let key = (parse_topic_name(&key[..name_end])?, id_input.u64()?);
    id_input.finish()?;
    let mut input = Input::new(value);
    input.version(VERSION)?;
    let binding = read_binding(&mut input)?;
    input.finish()?;
    Ok((key, binding))
}

/// Encodes a binding: its queue, its pattern, and a list of attribute keys and values in key order.
fn put_binding(out: &mut Vec<u8>, binding: &Binding) {
    let Binding { queue, pattern, attributes } = binding;
    put_varint(out, u64::from(queue.0));
    put_bytes(out, pattern.as_str().as_bytes());
    put_varint(out, to_u64(attributes.len()));
    for text in attributes.iter().flat_map(|(key, value)| [key, value]) {
        put_bytes(out, text.as_bytes());
    }
}

pub(crate) fn read_binding(input: &mut Input<'_>) -> Result<Binding, Malformed> {
    let queue = QueueId(input.varint_u32()?);
    let pattern: RoutingPattern = input.text()?.parse().map_err(|_| Malformed("invalid routing pattern"))?;
    let mut attributes = Attributes::new();
    for _ in 0..input.count(2)? {
        let key = input.text()?.to_owned();
        attributes.insert(key, input.text()?.to_owned());
    }
    Ok(Binding { queue, pattern, attributes })
}

/// Encodes a topic command: its tag, the topic's name and, if it has one, the binding.
pub(crate) fn put_command(out: &mut Vec<u8>, command: &TopicCommand) {
    let (tag, topic, binding) = match command {
        TopicCommand::Create(topic) => (30, topic, None),
        TopicCommand::Delete(topic) => (31, topic, None),
        TopicCommand::Bind(topic, binding) => (32, topic, Some(binding)),
        TopicCommand::Unbind(topic, binding) => (33, topic, Some(binding)),
    };
    out.push(tag);
    put_bytes(out, topic.as_str().as_bytes());
    if let Some(binding) = binding {
        put_binding(out, binding);
    }
}

/// Decodes the part of a topic command after its tag.
pub(crate) fn read_command(tag: u8, input: &mut Input<'_>) -> Result<TopicCommand, Malformed> {
    let topic = input.text()?.parse().map_err(|_| Malformed("invalid topic name"))?;
    Ok(match tag {
        30 => TopicCommand::Create(topic),
        31 => TopicCommand::Delete(topic),
        32 => TopicCommand::Bind(topic, read_binding(input)?),
        33 => TopicCommand::Unbind(topic, read_binding(input)?),
        _ => return Err(Malformed("unknown topic command tag")),
    })
}

fn parse_topic_name(key: &[u8]) -> Result<TopicName, Malformed> {
    let text = std::str::from_utf8(key).map_err(|_| Malformed("invalid topic name"))?;
    text.parse().map_err(|_| Malformed("invalid topic name"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_row_matches_golden_bytes_and_round_trips() {
        let name: TopicName = "a/t".parse().unwrap();
        let (key, value) = (topic_key(&name), encode_topic(Timestamp(0x0102)));
        assert_eq!((key.as_slice(), value.as_slice()), (&b"a/t"[..], &[1, 0, 0, 0, 0, 0, 0, 1, 2][..]));
        assert_eq!(decode_topic(&key, &value), Ok((name, Timestamp(0x0102))));
        (0..value.len()).for_each(|cut| assert!(decode_topic(&key, &value[..cut]).is_err()));
    }

    #[test]
    fn binding_row_matches_golden_bytes_and_round_trips() {
        let key: BindingKey = ("t".parse().unwrap(), 258);
        let attributes = [("k".to_owned(), "v".to_owned()), ("a".to_owned(), String::new())].into();
        let binding = Binding { queue: QueueId(300), pattern: "a.*".parse().unwrap(), attributes };
        let (encoded_key, value) = (binding_key(&key), encode_binding(&binding));
        assert_eq!(encoded_key, [b't', 0, 0, 0, 0, 0, 0, 0, 1, 2]);
        let golden = [1, 0xac, 2, 3, b'a', b'.', b'*', 2, 1, b'a', 0, 1, b'k', 1, b'v'];
        assert_eq!(value, golden);
        assert_eq!(decode_binding(&encoded_key, &value), Ok((key, binding)));
        (0..value.len()).for_each(|cut| assert!(decode_binding(&encoded_key, &value[..cut]).is_err()));
        (0..encoded_key.len()).for_each(|cut| assert!(decode_binding(&encoded_key[..cut], &value).is_err()));
    }

    #[test]
    fn bindings_of_a_topic_are_adjacent_and_ordered() {
        let key = |topic: &str, id| binding_key(&(topic.parse().unwrap(), id));
        let ordered = [key("a", 0), key("a", 255), key("a", 256), key("a-b", 0), key("a.b", 0), key("b", 0)];
        assert!(ordered.is_sorted());
    }
}
