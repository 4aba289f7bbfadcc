//! Finds and overwrites the value of `:authority` in an HPACK header block (RFC 7541), without tracking the
//! dynamic table.
//!
//! A field that takes its name from the dynamic table stays as it is. Envoy and gRPC use the static table or
//! spell the name out.

/// The index of `:authority` in HPACK's static table.
const AUTHORITY_STATIC_INDEX: usize = 1;
const NAME: &[u8] = b":authority";
/// The name `:authority`, Huffman-coded.
const NAME_HUFFMAN: &[u8] = &[0xb8, 0x3b, 0x53, 0x39, 0xec, 0x32, 0x7d, 0x7f];

/// How many of HPACK's Huffman codes have each length in bits. The code is canonical, so these counts suffice
/// to find where each symbol ends.
const HUFFMAN_CODES_BY_LENGTH: [u32; 31] =
    [0, 0, 0, 0, 0, 10, 26, 32, 6, 0, 5, 3, 2, 6, 2, 3, 0, 0, 0, 3, 8, 13, 26, 29, 12, 4, 15, 19, 29, 0, 4];
/// The Huffman codes of `0` (`SHORT`) and `~` (`LONG`), each with its length in bits. Both characters are
/// valid in a host name, and the lengths differ by exactly one byte.
const SHORT: (u16, usize) = (0, 5);
const LONG: (u16, usize) = (0x1ffd, 13);

pub(super) fn mask_authority(block: &mut [u8]) {
    match find_authority(block) {
        Some(Literal { is_huffman: true, bytes }) => mask_huffman(bytes),
        Some(Literal { is_huffman: false, bytes }) => bytes.fill(b'0'),
        None => {}
    }
}

/// An HPACK string literal, still encoded.
struct Literal<'b> {
    is_huffman: bool,
    bytes: &'b mut [u8],
}

fn find_authority(mut block: &mut [u8]) -> Option<Literal<'_>> {
    loop {
        let (prefix, has_value) = match block.first()? {
            // An indexed field.
            0x80.. => (0x7f, false),
            // A literal that enters the table.
            0x40..0x80 => (0x3f, true),
            // A new size of the table.
            0x20..0x40 => (0x1f, false),
            // A literal that stays out of the table.
            0..0x20 => (0x0f, true),
        };
        let index = integer(&mut block, prefix)?;
        if !has_value {
            continue;
        }
        let is_authority = if index == 0 {
            let name = literal(&mut block)?;
            name.bytes == if name.is_huffman { NAME_HUFFMAN } else { NAME }
        } else {
            index == AUTHORITY_STATIC_INDEX
        };
        let value = literal(&mut block)?;
        if is_authority {
            return Some(value);
        }
    }
}

/// Reads an integer that begins in the `prefix` bits of the first byte. Like `h2`, reads five bytes at most.
fn integer(block: &mut &mut [u8], prefix: u8) -> Option<usize> {
    let mut value = usize::from(*block.split_off_first_mut()? & prefix);
    if value < usize::from(prefix) {
        return Some(value);
    }
    for shift in [0, 7, 14, 21] {
        let byte = *block.split_off_first_mut()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

fn literal<'b>(block: &mut &'b mut [u8]) -> Option<Literal<'b>> {
    let is_huffman = *block.first()? >= 0x80;
    let length = integer(block, 0x7f)?;
    Some(Literal { is_huffman, bytes: block.split_off_mut(..length)? })
}

/// Overwrites a Huffman-coded string with a placeholder of the same encoded and decoded length. The
/// placeholder mixes `~` and `0` so that less than a byte of padding is left.
fn mask_huffman(bytes: &mut [u8]) {
    let Some(symbols) = count_symbols(bytes) else { return };
    let long = (bytes.len() * 8 - symbols * SHORT.1) / 8;
    if long > symbols {
        // No placeholder is long enough. Encoders do not Huffman-code such text, since it is much shorter
        // without.
        return;
    }
    let codes = (0..symbols).map(|index| if index < long { LONG } else { SHORT });
    let mut bits = codes.flat_map(|(code, length)| (0..length).rev().map(move |bit| code >> bit & 1 == 1));
    for byte in bytes {
        *byte = (0..8).fold(0, |byte, _| byte << 1 | u8::from(bits.next().unwrap_or(true)));
    }
}

/// The decoded length of a Huffman-coded string. `None` if its padding is invalid.
fn count_symbols(bytes: &[u8]) -> Option<usize> {
    // `rank` is the position of the bits read so far among the codes and prefixes of their length.
    let (mut symbols, mut length, mut rank) = (0, 0, 0);
    for bit in bytes.iter().flat_map(|byte| (0..8).rev().map(move |bit| byte >> bit & 1)) {
        length += 1;
        match (rank * 2 + u32::from(bit)).checked_sub(*HUFFMAN_CODES_BY_LENGTH.get(length)?) {
            Some(among_prefixes) => rank = among_prefixes,
            None => (symbols, length, rank) = (symbols + 1, 0, 0),
        }
    }
    (length < 8 && bytes.last()?.trailing_ones() as usize >= length).then_some(symbols)
}
