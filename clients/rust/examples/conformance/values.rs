//! Answers the requests of `clients/conformance/values.md`.

use std::future::ready;
use std::sync::mpsc;

use bbq_client::testing::TestDelivery;
use bbq_client::{Delivery, HandlerError, Kind, Message, Router};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

pub async fn serve() {
    let lines: Vec<String> = std::io::stdin().lines().map(Result::unwrap).collect();
    for line in lines {
        let words: Vec<&str> = line.split(' ').collect();
        let answer = match words[..] {
            [_, "text", ..] | [_, _, "time", ..] => Err("absent"),
            // A `Value` would turn NaN into null.
            ["send", way, _, "list:1", word] if word.starts_with("float:") => {
                send(way, &[word["float:".len()..].parse::<f64>().unwrap()])
            }
            ["send", way, _, ref value @ ..] => {
                build(&mut value.iter().copied()).ok_or("absent").and_then(|value| send(way, &value))
            }
            [_, way, "int", hex] => read::<i64>(way, hex).await,
            [_, way, "float", hex] => read::<f64>(way, hex).await,
            [_, way, "float32", hex] => read::<f32>(way, hex).await,
            _ => read::<Value>(words[1], words[3]).await,
        };
        println!("{}", answer.map_or_else(str::to_owned, |rest| format!("ok {rest}")));
    }
}

/// The text that the runner prints after `ok`, or its other verdict.
type Answer = Result<String, &'static str>;

fn send<T: Serialize>(way: &str, value: &T) -> Answer {
    let message = if way == "argument" { Kind::new("values").message(value) } else { Message::json(value) };
    let bytes: Vec<_> = message.or(Err("refused"))?.body.iter().map(|byte| format!("{byte:02x}")).collect();
    Ok(bytes.concat())
}

async fn read<T: DeserializeOwned + Into<Value> + Send + 'static>(way: &str, hex: &str) -> Answer {
    let body: Vec<u8> =
        (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect();
    let job = TestDelivery::new(Message::new(body).kind("values"));
    let value = if way == "argument" {
        let (sender, receiver) = mpsc::channel();
        let router = Router::new().handle(Kind::new("values"), move |_: Delivery, argument: T| {
            sender.send(argument).unwrap();
            ready(Ok::<_, HandlerError>(()))
        });
        job.run(router.into_handler()).await;
        receiver.try_recv().ok()
    } else {
        job.build().0.json::<T>().ok()
    };
    value.map(|value| describe(&value.into())).ok_or("refused")
}

/// `None` if a `Value` cannot hold it.
fn build<'a>(words: &mut impl Iterator<Item = &'a str>) -> Option<Value> {
    let (tag, rest) = words.next()?.split_once(':')?;
    match tag {
        "null" => Some(Value::Null),
        "bool" => Some(Value::Bool(rest == "true")),
        "int" => serde_json::Number::from_i128(rest.parse().ok()?).map(Value::Number),
        "float" => Some(rest.parse::<f64>().ok()?.into()),
        "text" => {
            let characters = rest.split_terminator(',').map(|point| char::from_u32(point.parse().ok()?));
            characters.collect::<Option<String>>().map(Value::String)
        }
        "list" => (0..rest.parse::<usize>().ok()?).map(|_| build(words)).collect(),
        "map" => (0..rest.parse::<usize>().ok()?)
            .map(|_| Some((build(words)?.as_str()?.to_owned(), build(words)?)))
            .collect(),
        _ => None,
    }
}

fn describe(value: &Value) -> String {
    match value {
        Value::Null => "null:".to_owned(),
        Value::Bool(value) => format!("bool:{value}"),
        Value::Number(number) if number.is_f64() => format!("float:{number}"),
        Value::Number(number) => format!("int:{number}"),
        Value::String(text) => {
            let points: Vec<_> = text.chars().map(|character| u32::from(character).to_string()).collect();
            format!("text:{}", points.join(","))
        }
        Value::Array(items) => items
            .iter()
            .fold(format!("list:{}", items.len()), |words, item| format!("{words} {}", describe(item))),
        Value::Object(members) => {
            members.iter().fold(format!("map:{}", members.len()), |words, (key, member)| {
                format!("{words} {} {}", describe(&key.as_str().into()), describe(member))
            })
        }
    }
}
