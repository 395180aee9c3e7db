//! Rows of the `topics` and `bindings` trees.
//!
//! ```text
//! tree       key                            value, in its derived encoding
//! topics     | name |                       Timestamp of its creation, then TopicSettings unless they are the default
//! bindings   | topic name | 0 | id u64 |    Binding
//! ```
//!
//! Names contain no zero byte, so a topic's bindings are adjacent and ordered by id.

use bbq_types::{Binding, BindingKey, TopicName, TopicRecord, TopicSettings};

use super::{Input, Malformed, derived};

pub(crate) fn topic_key(name: &TopicName) -> Vec<u8> {
    name.as_str().as_bytes().to_vec()
}

pub(crate) fn encode_topic(record: TopicRecord) -> Vec<u8> {
    let mut value = derived::encode(&record.created_at);
    if record.settings != TopicSettings::default() {
        derived::append(&mut value, &record.settings);
    }
    value
}

pub(crate) fn decode_topic(key: &[u8], value: &[u8]) -> Result<(TopicName, TopicRecord), Malformed> {
    let (created_at, trailer) = derived::decode_prefix(value)?;
    let settings = if trailer.is_empty() { TopicSettings::default() } else { derived::decode(trailer)? };
    Ok((parse_topic_name(key)?, TopicRecord { created_at, settings }))
}

pub(crate) fn binding_key((topic, id): &BindingKey) -> Vec<u8> {
    let mut key = topic_key(topic);
    key.push(0);
    key.extend_from_slice(&id.to_be_bytes());
    key
}

pub(crate) fn encode_binding(binding: &Binding) -> Vec<u8> {
    derived::encode(binding)
}

pub(crate) fn decode_binding(key: &[u8], value: &[u8]) -> Result<(BindingKey, Binding), Malformed> {
    let name_end = key.iter().position(|&byte| byte == 0).ok_or(Malformed("invalid binding key"))?;
    let mut id_input = Input::new(&key[name_end + 1..]);
    let key = (parse_topic_name(&key[..name_end])?, id_input.u64()?);
    id_input.finish()?;
    Ok((key, derived::decode(value)?))
}

fn parse_topic_name(key: &[u8]) -> Result<TopicName, Malformed> {
    let text = std::str::from_utf8(key).map_err(|_| Malformed("invalid topic name"))?;
    text.parse().map_err(|_| Malformed("invalid topic name"))
}

#[cfg(test)]
mod tests {
    use bbq_types::{QueueId, Timestamp};

    use super::*;

    #[test]
    fn topic_row_matches_golden_bytes_and_round_trips() {
        let name: TopicName = "a/t".parse().unwrap();
        let key = topic_key(&name);
        let record = TopicRecord { created_at: Timestamp(0x0102), settings: TopicSettings::default() };
        let value = encode_topic(record);
        assert_eq!((key.as_slice(), value.as_slice()), (&b"a/t"[..], &[0x82, 2][..]));
        assert_eq!(decode_topic(&key, &value), Ok((name.clone(), record)));
        (0..value.len()).for_each(|cut| assert!(decode_topic(&key, &value[..cut]).is_err()));

        let record = TopicRecord { settings: TopicSettings { discard_unroutable: true }, ..record };
        let value = encode_topic(record);
        assert_eq!(value, [0x82, 2, 3, 10, 1, 1]);
        assert_eq!(decode_topic(&key, &value), Ok((name, record)));
    }

    #[test]
    fn binding_row_matches_golden_bytes_and_round_trips() {
        let key: BindingKey = ("t".parse().unwrap(), 258);
        let attributes = [("k".to_owned(), "v".to_owned()), ("a".to_owned(), String::new())].into();
        let binding = Binding { queue: QueueId(300), pattern: "a.*".parse().unwrap(), attributes };
        let encoded_key = binding_key(&key);
        let value = encode_binding(&binding);
        assert_eq!(encoded_key, [b't', 0, 0, 0, 0, 0, 0, 0, 1, 2]);
        let golden = [20, 10, 2, 0xac, 2, 18, 4, 3, b'a', b'.', b'*', 26, 8, 2, 1, b'a', 0, 1, b'k', 1, b'v'];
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
