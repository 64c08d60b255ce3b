//! The names of files. A name contains no message data.

use fleetline_types::PartitionId;
use fleetline_types::utc::date_of_day;

const MINUTES_PER_DAY: u64 = 24 * 60;

/// Fills in the tokens of `fileNameFormat`. `minute` is counted from 1970 in UTC. A `number` above 0 precedes the
/// extension, so that it changes neither the extension nor a directory.
pub(super) fn file_name(format: &str, hub: &str, partition: PartitionId, minute: u64, number: u32) -> String {
    let suffix = if number == 0 { String::new() } else { format!("_{number}") };
    name_with_suffix(format, hub, partition, minute, &suffix)
}

/// Like [`file_name`], with this text in the place of the number.
pub(super) fn name_with_suffix(
    format: &str,
    hub: &str,
    partition: PartitionId,
    minute: u64,
    suffix: &str,
) -> String {
    let (year, month, day) = date_of_day((minute / MINUTES_PER_DAY).cast_signed());
    let (tokens, extension) = format.split_at(number_position(format));
    let stem = tokens
        .replace("{partition}", &partition.0.to_string())
        .replace("{YYYY}", &format!("{year:04}"))
        .replace("{MM}", &format!("{month:02}"))
        .replace("{DD}", &format!("{day:02}"))
        .replace("{HH}", &format!("{:02}", minute / 60 % 24))
        .replace("{mm}", &format!("{:02}", minute % 60))
        .replace("{iothub}", hub);
    format!("{stem}{suffix}{extension}")
}

/// The position after the last token. If that token names a directory, the position before the file's extension.
fn number_position(format: &str) -> usize {
    let format = format.trim_end_matches('/');
    let after_tokens = format.rfind('}').map_or(format.len(), |at| at + 1);
    match format.rfind('/') {
        Some(slash) if slash >= after_tokens => {
            format[slash..].find('.').map_or(format.len(), |dot| slash + dot)
        }
        _ => after_tokens,
    }
}
