//! The encoding of a queue's ledger, which is a part of its row in `queues`.
//!
//! ```text
//! item    layout
//! ledger  | list of runs of undelayed messages | list of runs of delayed messages |
//! run     | first sequence | list of: publisher's name, bytes |
//! ```

use bbq_types::{Charge, Ledger, PublisherName, Run, Runs, Sequence};

use super::{Input, Malformed, put_bytes, put_varint, read_list, to_u64};

pub(super) fn put_ledger(out: &mut Vec<u8>, Ledger { undelayed, delayed }: &Ledger) {
    for runs in [undelayed, delayed] {
        put_varint(out, to_u64(runs.iter().len()));
        for Run { first, charges } in runs.iter() {
            put_varint(out, first.0);
            put_varint(out, to_u64(charges.len()));
            for Charge { publisher, bytes } in charges {
                put_publisher(out, publisher);
                put_varint(out, *bytes);
            }
        }
    }
}

pub(super) fn read_ledger(input: &mut Input<'_>) -> Result<Ledger, Malformed> {
    Ok(Ledger { undelayed: read_runs(input)?, delayed: read_runs(input)? })
}

fn read_runs(input: &mut Input<'_>) -> Result<Runs, Malformed> {
    read_list(input, 2, |input| {
        let first = Sequence(input.varint()?);
        let charges = read_list(input, 2, |input| {
            Ok(Charge { publisher: read_publisher(input)?, bytes: input.varint()? })
        })?;
        Ok(Run { first, charges })
    })
}

pub(super) fn put_publisher(out: &mut Vec<u8>, publisher: &PublisherName) {
    put_bytes(out, publisher.as_str().as_bytes());
}

pub(super) fn read_publisher(input: &mut Input<'_>) -> Result<PublisherName, Malformed> {
    PublisherName::new(input.text()?).ok_or(Malformed("a publisher's name is too long"))
}
