//! The encoding of a circuit breaker's state, in a row of `queues`, and of fairness keys.
//!
//! ```text
//! circuit   | failures | first failure at | successes | closed at | 0 |
//!           | ... | 1 | opened at | probe's sequence, or 0 | next probe at |        if it is open
//! key       | u64, never 0 |
//! ```
//!
//! Numbers without a width are varints.

use std::num::NonZeroU64;

use bbq_types::{Circuit, FairnessKey, OpenCircuit, Sequence, Timestamp};

use super::{Input, Malformed, put_varint, read_flag};

pub(super) fn put_circuit(out: &mut Vec<u8>, circuit: &Circuit) {
    let &Circuit { failures, first_failure_at, successes, closed_at, open } = circuit;
    for number in [failures.into(), first_failure_at.0, successes.into(), closed_at.0, open.is_some().into()]
    {
        put_varint(out, number);
    }
    if let Some(OpenCircuit { opened_at, probe, next_probe_at }) = open {
        for number in [opened_at.0, probe.unwrap_or_default().0, next_probe_at.0] {
            put_varint(out, number);
        }
    }
}

pub(super) fn read_circuit(input: &mut Input<'_>) -> Result<Circuit, Malformed> {
    let (failures, first_failure_at) = (input.varint_u32()?, Timestamp(input.varint()?));
    let (successes, closed_at) = (input.varint_u32()?, Timestamp(input.varint()?));
    let mut circuit = Circuit { failures, first_failure_at, successes, closed_at, open: None };
    if read_flag(input)? {
        let opened_at = Timestamp(input.varint()?);
        let probe = Some(Sequence(input.varint()?)).filter(|probe| probe.0 > 0);
        circuit.open = Some(OpenCircuit { opened_at, probe, next_probe_at: Timestamp(input.varint()?) });
    }
    Ok(circuit)
}

/// Writes the key, if there is one. The caller announces it with a flag.
pub(super) fn put_fairness_key(out: &mut Vec<u8>, key: Option<FairnessKey>) {
    if let Some(FairnessKey(key)) = key {
        out.extend_from_slice(&key.get().to_be_bytes());
    }
}

/// Reads a key if `flags` has `flag`.
pub(super) fn read_fairness_key(
    input: &mut Input<'_>,
    flags: u8,
    flag: u8,
) -> Result<Option<FairnessKey>, Malformed> {
    if flags & flag == 0 {
        return Ok(None);
    }
    Ok(Some(FairnessKey(NonZeroU64::new(input.u64()?).ok_or(Malformed("a fairness key is zero"))?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn circuit_matches_golden_bytes_and_round_trips() {
        let closed = Circuit {
            failures: 2,
            first_failure_at: Timestamp(3),
            successes: 1,
            closed_at: Timestamp(4),
            open: None,
        };
        let open =
            OpenCircuit { opened_at: Timestamp(5), probe: Some(Sequence(6)), next_probe_at: Timestamp(7) };
        let open = Circuit { open: Some(open), ..Circuit::default() };
        for (circuit, golden) in [(closed, &[2, 3, 1, 4, 0][..]), (open, &[0, 0, 0, 0, 1, 5, 6, 7])] {
            let mut bytes = Vec::new();
            put_circuit(&mut bytes, &circuit);
            assert_eq!(bytes, golden);
            assert_eq!(read_circuit(&mut Input::new(&bytes)), Ok(circuit));
        }
    }
}
