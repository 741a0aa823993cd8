//! Servers that are not there: a thread says what they would.

use super::{Client, Value};
use std::net::TcpListener;
use std::thread;

/// Answers the commands of one client after the other with these bytes, of which there may be none. None: it closes the
/// connection. Returns its port.
pub fn pretended(mut answer: impl FnMut(&[String]) -> Option<String> + Send + 'static) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let port = listener.local_addr().expect("it is bound").port();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut client = Client::on(stream.expect("a client connects")).expect("it is connected");
            while let Ok(command) = client.read()
                && let Some(reply) = answer(&command.items().iter().map(Value::said).collect::<Vec<_>>())
            {
                // The other side may have gone.
                let _ = client.write_raw(reply.as_bytes());
            }
        }
    });
    port
}
