//! The descriptors of the requests as trees, which `bounds` walks without hashing or allocating, and the rule
//! for which of them may have fields that this server does not know.
//!
//! Invariants: a call refuses unknown fields unless it is a consumer's or declares `NO_SIDE_EFFECTS`, so a new
//! call is strict by default. No message of the API contains itself, which bounds the recursion.

use std::collections::HashMap;
use std::sync::LazyLock;

use prost::Message as _;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::method_options::IdempotencyLevel;
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet, MethodDescriptorProto,
};

/// These ignore unknown fields, so that a newer worker can always lease and settle its messages.
const CONSUMER_CALLS: [&str; 6] = ["Subscribe", "Receive", "Ack", "Nack", "Extend", "Heartbeat"];
/// Strict also in a read: an ignored condition selects the wrong messages, which the caller may then delete.
const SELECTOR: &str = ".bbq.v1.MessageSelector";

/// The treatment of a field or an enum value that is not in the descriptors.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnUnknown {
    Ignore,
    Refuse,
}

/// A message type at one place in a request.
pub(crate) struct Shape {
    /// Such as `bbq.v1.AckRequest`.
    pub(crate) name: String,
    pub(crate) on_unknown: OnUnknown,
    /// Whether this message, or one within it, refuses what is unknown.
    pub(crate) has_strict_part: bool,
    /// Indexed by field number.
    fields: Vec<Option<Field>>,
}

pub(crate) struct Field {
    pub(crate) name: String,
    pub(crate) kind: FieldKind,
    pub(crate) is_repeated: bool,
}

pub(crate) enum FieldKind {
    Message(Shape),
    /// With the numbers of its values.
    Enum(Vec<i64>),
    String,
    Bytes,
    Number,
}

struct Shapes {
    /// By the name of the type, without its package.
    requests: HashMap<String, Shape>,
    message: Shape,
}

static SHAPES: LazyLock<Shapes> = LazyLock::new(|| {
    let encoded: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/stubs.bin"));
    let files = FileDescriptorSet::decode(encoded).expect("build.rs wrote a descriptor set").file;
    let mut types = Types::default();
    for file in &files {
        types.add(&format!(".{}", file.package()), &file.message_type, &file.enum_type);
    }
    let mut requests = HashMap::new();
    for method in files.iter().flat_map(|file| &file.service).flat_map(|service| &service.method) {
        let name = types.messages[method.input_type()].name().to_owned();
        requests.insert(name, types.shape(method.input_type(), rule_of(method)));
    }
    Shapes { requests, message: types.shape(".bbq.v1.Message", OnUnknown::Refuse) }
});

fn rule_of(method: &MethodDescriptorProto) -> OnUnknown {
    let options = method.options.as_ref();
    let is_read = options.is_some_and(|it| it.idempotency_level() == IdempotencyLevel::NoSideEffects);
    if is_read || CONSUMER_CALLS.contains(&method.name()) { OnUnknown::Ignore } else { OnUnknown::Refuse }
}

impl Shape {
    /// Looks up a name such as `AckRequest`. Published messages are `bytes` in it, as in the server stubs.
    pub(crate) fn of_request(name: &str) -> Option<&'static Self> {
        SHAPES.requests.get(name)
    }

    pub(crate) fn of_published_message() -> &'static Self {
        &SHAPES.message
    }

    pub(crate) fn field(&self, number: u32) -> Option<&Field> {
        self.fields.get(usize::try_from(number).ok()?)?.as_ref()
    }
}

/// The descriptors by their full names, such as `.bbq.v1.AckRequest`.
#[derive(Default)]
struct Types<'a> {
    messages: HashMap<String, &'a DescriptorProto>,
    enums: HashMap<String, &'a EnumDescriptorProto>,
}

impl<'a> Types<'a> {
    fn add(&mut self, scope: &str, messages: &'a [DescriptorProto], enums: &'a [EnumDescriptorProto]) {
        self.enums.extend(enums.iter().map(|it| (format!("{scope}.{}", it.name()), it)));
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add(&name, &message.nested_type, &message.enum_type);
            self.messages.insert(name, message);
        }
    }

    fn shape(&self, name: &str, inherited: OnUnknown) -> Shape {
        let on_unknown = if name == SELECTOR { OnUnknown::Refuse } else { inherited };
        let declared = &self.messages[name].field;
        let highest = declared.iter().map(FieldDescriptorProto::number).max().unwrap_or(0);
        let fields: Vec<Option<Field>> = (0..=highest)
            .map(|number| declared.iter().find(|field| field.number() == number))
            .map(|field| field.map(|field| self.field(field, on_unknown)))
            .collect();
        let is_strict = |field: &Field| matches!(&field.kind, FieldKind::Message(it) if it.has_strict_part);
        let has_strict_part = on_unknown == OnUnknown::Refuse || fields.iter().flatten().any(is_strict);
        Shape { name: name.trim_start_matches('.').to_owned(), on_unknown, has_strict_part, fields }
    }

    fn field(&self, field: &FieldDescriptorProto, on_unknown: OnUnknown) -> Field {
        let kind = match field.r#type() {
            Type::Message => FieldKind::Message(self.shape(field.type_name(), on_unknown)),
            Type::Enum => {
                let values = &self.enums[field.type_name()].value;
                FieldKind::Enum(values.iter().map(|value| i64::from(value.number())).collect())
            }
            Type::String => FieldKind::String,
            Type::Bytes => FieldKind::Bytes,
            _ => FieldKind::Number,
        };
        Field { name: field.name().to_owned(), kind, is_repeated: field.label() == Label::Repeated }
    }
}
