//! The parser survives damaged commands.

use super::parse::{ParseLimits, Parser};
use crate::util::damage::damaged;

#[test]
fn no_damaged_command_does_harm() {
    let valid = [
        "*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$5\r\nvalue\r\n*1\r\n$4\r\nPING\r\n",
        "*2\r\n$3\r\nGET\r\n$0\r\n\r\n*-1\r\n*0\r\n",
        "SET key \"a \\x00 b\" 'c\\'d'\r\nPING\r\n\r\nGET x\n",
    ];
    let limits = ParseLimits::default();
    damaged(&valid.map(|text| text.as_bytes().to_vec()), |mut bytes| {
        let mut parser = Parser::new();
        while let Ok(Some(length)) = parser.parse(bytes, &limits) {
            assert!(length > 0 && parser.args(bytes).iter(0).map(<[u8]>::len).sum::<usize>() <= length);
            parser.advance();
            bytes = &bytes[length..];
            if bytes.is_empty() {
                break;
            }
        }
    });
}
