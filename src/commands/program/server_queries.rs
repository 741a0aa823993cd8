//! Queries about the server that a script makes and that a `Tx` cannot answer, such as INFO. The script
//! stops, and runs again with the answers appended to argument 1 of its program.
//!
//! Each answer is stored after its question, and both are prefixed with their lengths. A question is the
//! protocol's number, then the command's words, each prefixed with its length. An empty question introduces
//! keys that the program has read (`reads.rs`).

use super::OwnArgs;
use bytes::Bytes;
use haypile_base::error::{Again, ClientError, Stop};
use haypile_base::limits;
use haypile_base::resp::args::Args;
use haypile_base::resp::encode::{self, Protocol};
use haypile_base::resp::reply::Reply;
use std::cell::RefCell;

const TOO_MUCH: ClientError = ClientError::fixed("ERR the script asks for too much about the server");

thread_local! {
    /// The answers for the program that runs now.
    static KNOWN: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Lets what runs until the guard is dropped find these answers.
pub struct KnownAnswers;

impl KnownAnswers {
    pub fn new(answers: &[u8]) -> Option<KnownAnswers> {
        KNOWN.with_borrow_mut(|known| known.extend_from_slice(answers));
        // No guard without answers: dropping it would clear the answers of the enclosing program.
        (!answers.is_empty()).then(|| KnownAnswers)
    }
}

impl Drop for KnownAnswers {
    fn drop(&mut self) {
        KNOWN.take();
    }
}

pub(super) fn put(out: &mut Vec<u8>, text: &[u8]) {
    out.extend_from_slice(&(text.len() as u32).to_le_bytes());
    out.extend_from_slice(text);
}

pub(super) fn take<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, behind) = rest.split_first_chunk::<4>()?;
    let (text, behind) = behind.split_at(u32::from_le_bytes(*length) as usize);
    *rest = behind;
    Some(text)
}

/// Questions with their answers.
fn entries(mut known: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    std::iter::from_fn(move || take(&mut known).zip(take(&mut known)))
}

/// Whether what runs now has asked something, and so runs again.
pub fn has_asked() -> bool {
    KNOWN.with_borrow(|known| entries(known).any(|(question, _)| !question.is_empty()))
}

/// The entries that have an empty question.
pub(super) fn unasked() -> Vec<Vec<u8>> {
    KNOWN.with_borrow(|known| {
        entries(known).filter(|(question, _)| question.is_empty()).map(|(_, text)| text.to_vec()).collect()
    })
}

/// The answer to a command about the server, if the program has asked for it.
pub fn answer(args: &Args<'_>, protocol: Protocol) -> Result<Reply, Stop> {
    let mut question = vec![u8::from(protocol == Protocol::Resp3)];
    args.iter(0).for_each(|word| put(&mut question, word));
    let (found, count) = KNOWN.with_borrow(|known| {
        let mut count = 0;
        for (asked, answer) in entries(known) {
            if asked == question {
                return (Some(Bytes::copy_from_slice(answer)), count);
            }
            count += 1;
        }
        (None, count)
    });
    match found {
        Some(answer) => Ok(Reply::Ready(answer)),
        None if count >= limits::SCRIPT_QUESTIONS_MAX => Err(TOO_MUCH.into()),
        None => Err(Stop::Again(Again::Asks(question.into()))),
    }
}

/// The command that a question is.
pub fn command(question: &[u8]) -> OwnArgs {
    let (mut own, mut rest) = (OwnArgs::default(), &question[1..]);
    while let Some(word) = take(&mut rest) {
        own.push(&[word]);
    }
    own
}

/// Adds an answer to argument 1 of a program.
///
/// # Errors
/// The program has asked for too much.
pub fn add_answer(head: &mut Vec<u8>, question: &[u8], reply: &Reply) -> Result<(), ClientError> {
    let mut answer = Vec::new();
    encode::encode(reply, if question[0] == 0 { Protocol::Resp2 } else { Protocol::Resp3 }, &mut answer);
    put(head, question);
    put(head, &answer);
    if head.len() > limits::SCRIPT_ANSWERS_MAX_BYTES {
        return Err(TOO_MUCH);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_base::resp::testing::Words;

    #[test]
    fn a_script_cannot_ask_without_end() {
        let mut head = Vec::new();
        for number in 0..=limits::SCRIPT_QUESTIONS_MAX {
            let _known = KnownAnswers::new(&head);
            let ask =
                |number| answer(&Words::new(&format!("PUBSUB NUMSUB {number}")).args(), Protocol::Resp2);
            match ask(number) {
                Err(Stop::Again(Again::Asks(question))) => {
                    add_answer(&mut head, &question, &Reply::Int(1)).unwrap();
                }
                Err(Stop::Client(error)) => {
                    assert_eq!((number, error), (limits::SCRIPT_QUESTIONS_MAX, TOO_MUCH));
                    assert_eq!(ask(7).unwrap(), Reply::Ready(":1\r\n".into()));
                    return;
                }
                other => panic!("{other:?}"),
            }
        }
        panic!("it can");
    }
}
