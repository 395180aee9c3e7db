//! Sorts the receipts of a call: those that may count go to the engine as claims, and each refusal finds its place in the call again.

use bbq_types::{LeaseRef, QueueId, Receipt, ReceiptFailure};

use super::request::RefusedReceipt;

/// The claim that a receipt makes on a message of this queue, if it may count.
pub(crate) fn lease_ref(
    queue: QueueId,
    receipt: &Result<Receipt, ReceiptFailure>,
) -> Result<LeaseRef, ReceiptFailure> {
    match receipt {
        Ok(receipt) if receipt.queue == queue => Ok(LeaseRef::from(*receipt)),
        Ok(_) => Err(ReceiptFailure::Invalid),
        Err(why) => Err(*why),
    }
}

/// The receipts of a call.
pub(crate) struct Sorted {
    pub(crate) lease_refs: Vec<LeaseRef>,
    /// The place of each claim in the call.
    places: Vec<usize>,
    refused: Vec<RefusedReceipt>,
}

impl Sorted {
    /// Sorts receipts that are to name messages of this queue.
    pub(crate) fn new(queue: QueueId, receipts: &[Result<Receipt, ReceiptFailure>]) -> Self {
        let (mut lease_refs, mut places, mut refused) = (Vec::new(), Vec::new(), Vec::new());
        for (place, receipt) in receipts.iter().enumerate() {
            match lease_ref(queue, receipt) {
                Ok(lease_ref) => {
                    lease_refs.push(lease_ref);
                    places.push(place);
                }
                Err(why) => refused.push((place, why)),
            }
        }
        Self { lease_refs, places, refused }
    }

    /// All refusals, in the order of the call, once the engine has refused some of the claims too.
    pub(crate) fn refused(self, lease_refs: Vec<(usize, ReceiptFailure)>) -> Vec<RefusedReceipt> {
        let Self { places, mut refused, .. } = self;
        refused
            .extend(lease_refs.into_iter().filter_map(|(at, why)| places.get(at).map(|&place| (place, why))));
        refused.sort_by_key(|&(place, _)| place);
        refused
    }
}
