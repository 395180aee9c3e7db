//! Takes messages in. Begin with `publishing`.

pub(crate) mod making_room;
pub(crate) mod outcomes;
pub(crate) mod publishing;
pub(crate) mod routes;
