//! `h2` is the reference: its client supplies Huffman codes, and its server decodes the masked bytes.

use super::*;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const ISTIO: &[u8] = b"outbound|8081||ratelimit.default.svc.cluster.local";
/// `POST`, `http` and `/` from the static table.
const START: &[u8] = &[0x83, 0x86, 0x84];
const SETTINGS: u8 = 4;

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags, 0, 0, 0, stream], payload].concat()
}

fn plain(text: &[u8]) -> Vec<u8> {
    [&[u8::try_from(text.len()).unwrap()], text].concat()
}

/// The string literal that `h2` writes for a header's value.
async fn huffman(text: &[u8]) -> Vec<u8> {
    let (client, mut server) = tokio::io::duplex(1 << 16);
    let (mut sender, connection) = h2::client::handshake(client).await.unwrap();
    let request = http::Request::post("/").header("via", text).body(()).unwrap();
    let _call = sender.send_request(request, true).unwrap();
    tokio::spawn(connection);
    server.read_exact(&mut [0; PREFACE_BYTES]).await.unwrap();
    loop {
        let mut head = [0; FRAME_HEAD_BYTES];
        server.read_exact(&mut head).await.unwrap();
        let frame = Frame::at(&head, 0).unwrap();
        let mut payload = vec![0; frame.payload.len()];
        server.read_exact(&mut payload).await.unwrap();
        if frame.kind == HEADERS {
            let literal = payload.split_off(START.len() + 1);
            assert!(literal[0] >= 0x80, "{literal:?}");
            return literal;
        }
    }
}

/// The length of the authority of each request that `h2` accepts.
async fn accepted(frames: &[u8]) -> Vec<usize> {
    let frames = [&frame(SETTINGS, 0, 0, &[]), frames].concat();
    let masked = read_all(&frames, 4_096);
    assert!([1, 7, 50].iter().all(|step| read_all(&frames, *step) == masked));
    let (mut client, server) = tokio::io::duplex(1 << 16);
    client.write_all(&masked).await.unwrap();
    let (mut connection, mut lengths) = (h2::server::handshake(server).await.unwrap(), Vec::new());
    // The clock is paused, so this times out as soon as `h2` has read everything.
    while let Ok(Some(Ok((request, _)))) =
        tokio::time::timeout(std::time::Duration::from_secs(1), connection.accept()).await
    {
        lengths.push(request.uri().authority().unwrap().as_str().len());
    }
    lengths
}

#[tokio::test(start_paused = true)]
async fn any_name_is_accepted_and_keeps_its_length() {
    let every_byte =
        (32..=255).filter(|byte| *byte != 127).map(|byte| vec![b'a', byte, b'1', byte, b'a', b'a', b'a']);
    let names = [ISTIO, b"extension/ratelimit/ratelimit", b"a:b:c", b"|", b"localhost:8081"].map(Vec::from);
    for name in every_byte.chain(names) {
        for literal in [plain(&name), huffman(&name).await] {
            let block = [START, &[0x41], &literal].concat();
            assert_eq!(accepted(&frame(HEADERS, END_HEADERS, 1, &block)).await, [name.len()], "{name:?}");
        }
    }
    let block = [START, &[0x41], &huffman(&ISTIO.repeat(9)).await].concat();
    assert_eq!(accepted(&frame(HEADERS, END_HEADERS, 1, &block)).await, [ISTIO.len() * 9]);
}

#[tokio::test(start_paused = true)]
async fn every_form_of_the_field_is_masked_on_one_connection() {
    let (value, name) = (huffman(ISTIO).await, b":authority");
    let blocks = [
        [START, &[0x41], &value].concat(),
        [START, &[0xbe]].concat(),
        // The table shrinks to nothing and grows again, which evicts the entry.
        [&[0x20, 0x3f, 0xe1, 0x1f], START, &[0x41], &value].concat(),
        [&START[..2], &[0x04], &plain(b"/Api"), &[0x01], &value].concat(),
        [START, &[0x11], &value].concat(),
        [START, &[0x40], &plain(name), &value].concat(),
        [START, &[0x00], &huffman(name).await, &value].concat(),
    ];
    let streams = (1..).step_by(2).zip(&blocks);
    let frames: Vec<_> = streams.flat_map(|(id, block)| frame(HEADERS, END_HEADERS, id, block)).collect();
    assert_eq!(accepted(&frames).await, [ISTIO.len(); 7]);
}

#[tokio::test(start_paused = true)]
async fn a_block_may_be_padded_and_continue_at_any_byte() {
    let block = [START, &[0x41], &huffman(ISTIO).await].concat();
    for (first, rest) in (0..=block.len()).map(|at| block.split_at(at)) {
        let first = frame(HEADERS, PADDED | PRIORITY, 1, &[&[2, 0, 0, 0, 0, 9], first, &[0, 0]].concat());
        assert_eq!(
            accepted(&[first, frame(CONTINUATION, END_HEADERS, 1, rest)].concat()).await,
            [ISTIO.len()]
        );
    }
}

#[test]
fn other_fields_bodies_and_malformed_blocks_stay_unchanged() {
    let field = [&[0x41], &plain(ISTIO)[..]].concat();
    let (whole, open) = (frame(HEADERS, END_HEADERS, 1, &field), frame(HEADERS, 0, 1, &field));
    let end = frame(CONTINUATION, END_HEADERS, 1, &[]);
    for frames in [
        frame(0, 0, 1, &whole),
        frame(HEADERS, END_HEADERS, 1, &[&[0x44], &plain(&field)[..]].concat()),
        frame(HEADERS, END_HEADERS, 1, &[0x41, 0x81, 0x18]),
        frame(HEADERS, END_HEADERS | PADDED, 1, &field),
        whole[..30].to_vec(),
        [&open[..], &frame(CONTINUATION, 0, 1, &[]).repeat(BLOCK_FRAMES_MAX), &end].concat(),
        [&open[..], &frame(CONTINUATION, 0, 1, &[0x83; 16_000]).repeat(5), &end].concat(),
    ] {
        assert_eq!(read_all(&frames, 13)[PREFACE_BYTES..], frames);
    }
}
