//! BITOP DIFF, DIFF1, ANDOR and ONE, expressed by AND, OR and XOR. The temporary keys exist only within one
//! transaction.

/// Temporary keys: the bits set in at least one source, the bits set in at least two, and an intermediate
/// result.
const ANY: &[u8] = b"quorate:import:any";
const SEVERAL: &[u8] = b"quorate:import:several";
const BOTH: &[u8] = b"quorate:import:both";

type SendCommand<'a> = dyn FnMut(&[&[u8]]) -> anyhow::Result<()> + 'a;

/// `BITOP operator destination key [key ...]`. The destination may be one of the sources, so it is written
/// after they were read.
pub(super) fn bitop(args: &[&[u8]], send: &mut SendCommand<'_>) -> anyhow::Result<()> {
    let (destination, first, others) = (args[2], args[3], &args[4..]);
    let mut combine = |operator: &str, result: &[u8], sources: &[&[u8]]| {
        send(&[&[b"BITOP", operator.as_bytes(), result], sources].concat())
    };
    match &args[1].to_ascii_lowercase()[..] {
        b"diff" => {
            combine("OR", ANY, others)?;
            combine("OR", destination, &[first, ANY])?;
            combine("XOR", destination, &[destination, ANY])?;
        }
        b"diff1" => {
            combine("OR", ANY, &args[3..])?;
            combine("XOR", destination, &[ANY, first])?;
        }
        b"andor" => {
            combine("OR", ANY, others)?;
            combine("AND", destination, &[first, ANY])?;
        }
        b"one" => {
            combine("OR", ANY, &[first])?;
            for other in others {
                combine("AND", BOTH, &[ANY, other])?;
                combine("OR", SEVERAL, &[SEVERAL, BOTH])?;
                combine("OR", ANY, &[ANY, other])?;
            }
            combine("XOR", destination, &[ANY, SEVERAL])?;
        }
        _ => return send(args),
    }
    send(&[b"DEL", ANY, SEVERAL, BOTH])
}
