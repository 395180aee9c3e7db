//! Rows of the `transactions` tree, which retain the results of committed transactions for retries.
//!
//! ```text
//! key     | serial number u64 |
//! value   Transaction, in its derived encoding
//! ```

use bbq_types::Transaction;

use super::{Input, Malformed, derived};

pub(crate) fn key(serial_number: u64) -> Vec<u8> {
    serial_number.to_be_bytes().to_vec()
}

pub(crate) fn encode(transaction: &Transaction) -> Vec<u8> {
    derived::encode(transaction)
}

pub(crate) fn decode(key: &[u8], value: &[u8]) -> Result<(u64, Transaction), Malformed> {
    let mut input = Input::new(key);
    let serial_number = input.u64()?;
    input.finish()?;
    Ok((serial_number, derived::decode(value)?))
}

#[cfg(test)]
mod tests {
    use bbq_types::{Fanout, Published, QueueId, Sequence, Timestamp, TransactionId, TransactionName};

    use super::*;

    fn id(namespace: &str, owner: &str, id: &str) -> TransactionId {
        let name = TransactionName { namespace: namespace.into(), owner: owner.into(), id: id.into() };
        TransactionId { name: name.into(), request_hash: [1, 2] }
    }

    #[test]
    fn row_matches_golden_bytes_and_round_trips() {
        let fanouts = [Fanout { queue: QueueId(300), from: 4, count: 5 }];
        let published = [Published { first: Sequence(6), duplicates: vec![(1, Sequence(7))] }];
        let new_transaction = |id| Transaction::new(id, Timestamp(3), &fanouts, &published);
        let rest = [1, 2, 3, 1, 0xac, 2, 4, 5, 6, 1, 1, 7];

        let transaction = new_transaction(id("ns", "me", "x"));
        let encoded_key = key(258);
        let value = encode(&transaction);
        assert_eq!(encoded_key, [0, 0, 0, 0, 0, 0, 1, 2]);
        assert_eq!(value, [&[2, b'n', b's', 2, b'm', b'e', 1, b'x'][..], &rest].concat());
        assert_eq!(decode(&encoded_key, &value), Ok((258, transaction)));
        (0..value.len()).for_each(|cut| assert!(decode(&encoded_key, &value[..cut]).is_err()));
        (0..encoded_key.len()).for_each(|cut| assert!(decode(&encoded_key[..cut], &value).is_err()));
    }

    #[test]
    fn largest_row_is_below_the_sled_value_limit() {
        let max_entries = bbq_types::TRANSACTION_ENTRIES_MAX;
        let fanouts = vec![Fanout { queue: QueueId(u32::MAX), from: u32::MAX, count: u32::MAX }; max_entries];
        let published = vec![Published { first: Sequence(u64::MAX), duplicates: Vec::new() }; max_entries];
        let id = id(&"n".repeat(255), &"o".repeat(128), &"x".repeat(256));
        assert!(encode(&Transaction::new(id, Timestamp(0), &fanouts, &published)).len() < 32 << 10);
    }
}
