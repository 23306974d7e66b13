//! Tests the edge cases of the wire encoding with hand-written bytes.

use bytes::Bytes;

use super::*;

fn compact(frame: &Bytes) -> Reader<'_> {
    let mut r = Reader::new(frame);
    r.set_form(Form::Compact);
    r
}

#[test]
fn uvarint_is_limited_to_32_bits() {
    let max = Bytes::from_static(&[0xff, 0xff, 0xff, 0xff, 0x0f]);
    assert_eq!(Reader::new(&max).uvarint(), Ok(u32::MAX));
    let above = Bytes::from_static(&[0xff, 0xff, 0xff, 0xff, 0x1f]);
    assert_eq!(Reader::new(&above).uvarint(), Err(WireError::VarintTooLong));
    let six = Bytes::from_static(&[0x80, 0x80, 0x80, 0x80, 0x80, 0x00]);
    assert_eq!(Reader::new(&six).uvarint(), Err(WireError::VarintTooLong));
    let truncated = Bytes::from_static(&[0x80]);
    assert_eq!(Reader::new(&truncated).uvarint(), Err(WireError::Short));
}

#[test]
fn signed_varints_round_trip() {
    for value in [0, 1, -1, 63, -64, 64, i32::MAX, i32::MIN] {
        let mut w = Writer::new();
        w.varint(value);
        w.varlong(i64::from(value));
        w.varlong(i64::from(value) << 31);
        let frame = w.into_bytes();
        let mut r = Reader::new(&frame);
        assert_eq!(r.varint(), Ok(value));
        assert_eq!(r.varlong(), Ok(i64::from(value)));
        assert_eq!(r.varlong(), Ok(i64::from(value) << 31));
        assert_eq!(r.end(), Ok(()));
    }
    for value in [i64::MIN, i64::MAX] {
        let mut w = Writer::new();
        w.varlong(value);
        assert_eq!(Reader::new(&w.into_bytes()).varlong(), Ok(value));
    }
    let above = Bytes::from_static(&[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x02]);
    assert_eq!(Reader::new(&above).varlong(), Err(WireError::VarintTooLong));
}

#[test]
fn null_is_distinct_from_empty() {
    let plain = Bytes::from_static(&[0xff, 0xff, 0, 0, 0xff, 0xff, 0xff, 0xff, 0, 0, 0, 0]);
    let mut r = Reader::new(&plain);
    assert_eq!(r.nullable_str(), Ok(None));
    assert_eq!(r.nullable_str(), Ok(Some("")));
    assert_eq!(r.nullable_bytes(), Ok(None));
    assert_eq!(r.nullable_array::<i32>(0), Ok(Some(vec![])));
    let short = Bytes::from_static(&[0, 1, 0, 1]);
    let mut r = compact(&short);
    assert_eq!(r.nullable_str(), Ok(None));
    assert_eq!(r.nullable_str(), Ok(Some("")));
    assert_eq!(r.array::<i32>(0), Err(WireError::Null));
    assert_eq!(r.array::<i32>(0), Ok(vec![]));
}

#[test]
fn length_exceeding_frame_is_rejected_before_allocating() {
    let huge = Bytes::from_static(&[0x7f, 0xff, 0xff, 0xff]);
    assert_eq!(Reader::new(&huge).array::<i64>(0), Err(WireError::CountAboveFrame(0x7fff_ffff)));
    assert_eq!(Reader::new(&huge).bytes(), Err(WireError::Short));
    let negative = Bytes::from_static(&[0xff, 0xff, 0xff, 0xfe]);
    assert_eq!(Reader::new(&negative).bytes(), Err(WireError::NegativeLength(-2)));
    let three = Bytes::from_static(&[0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 0]);
    assert_eq!(Reader::new(&three).array::<i32>(0), Err(WireError::CountAboveFrame(3)));
    assert_eq!(Reader::new(&three).array::<i16>(0), Ok(vec![0, 0, 0]));
}

#[test]
fn string_is_limited_to_32767_bytes() {
    let longest = "x".repeat(STRING_BYTES_MAX);
    for form in [Form::Plain, Form::Compact] {
        let mut w = Writer::new();
        w.set_form(form);
        w.string(&longest).unwrap();
        assert_eq!(w.string(&format!("{longest}x")), Err(WireError::StringTooLong(32_768)));
        let frame = w.into_bytes();
        let mut r = Reader::new(&frame);
        r.set_form(form);
        assert_eq!(r.str(), Ok(longest.as_str()));
    }
    let mut w = Writer::new();
    w.uvarint(32_769);
    w.raw(&[b'x'; 32_768]);
    assert_eq!(compact(&w.into_bytes()).str(), Err(WireError::StringTooLong(32_768)));
}

#[test]
fn tagged_fields_must_be_unique_ordered_and_match_their_size() {
    let read = |bytes: &'static [u8]| {
        let frame = Bytes::from_static(bytes);
        let mut seen = vec![];
        let mut r = compact(&frame);
        r.tagged(|tag, r| {
            if tag == 9 {
                return Ok(Tagged::Unknown);
            }
            seen.push((tag, r.i8()?));
            Ok(Tagged::Known)
        })?;
        r.end()?;
        Ok(seen)
    };
    assert_eq!(read(&[3, 1, 1, 7, 4, 1, 8, 9, 2, 0, 0]), Ok(vec![(1, 7), (4, 8)]));
    assert_eq!(read(&[2, 1, 1, 7, 1, 1, 7]), Err(WireError::TagOrder(1)));
    assert_eq!(read(&[2, 2, 1, 7, 1, 1, 7]), Err(WireError::TagOrder(1)));
    assert_eq!(read(&[1, 1, 2, 7, 7]), Err(WireError::TagSize(1)));
    assert_eq!(read(&[1, 1, 0]), Err(WireError::Short));
    assert_eq!(read(&[1, 9, 5, 0]), Err(WireError::Short));
    assert_eq!(read(&[1, 9, 1, 0, 0]), Err(WireError::Trailing(1)));
}

#[test]
fn byte_fields_are_slices_of_the_frame() {
    let frame = Bytes::from(vec![0, 0, 0, 2, 5, 6]);
    let field = Reader::new(&frame).bytes().unwrap();
    assert_eq!(field.as_ptr(), frame[4..].as_ptr());
    assert_eq!(decode_exact::<Bytes>(&frame, 0), Ok(field));
    assert_eq!(decode_exact::<i32>(&frame, 0), Err(WireError::Trailing(2)));
}

#[test]
fn element_limit_applies_to_all_arrays_together_including_those_in_tagged_fields() {
    // An array of two elements, a tagged field with an array of two, and an array of one.
    let frame = Bytes::from_static(&[3, 0, 1, 0, 2, 1, 0, 5, 3, 0, 3, 0, 4, 2, 0, 5]);
    let decode = |limit| {
        let mut r = compact(&frame);
        r.limit_elements(limit);
        r.array::<i16>(0)?;
        r.tagged(|_, field| field.array::<i16>(0).map(|_| Tagged::Known))?;
        r.array::<i16>(0)
    };
    // The tagged field is an element itself.
    assert_eq!(decode(6), Ok(vec![5]));
    for limit in 0..6 {
        assert_eq!(decode(limit), Err(WireError::TooManyElements), "{limit}");
    }
}

#[test]
fn request_with_too_many_elements_is_rejected() {
    use crate::messages::describe_groups::DescribeGroupsRequest;

    let request = DescribeGroupsRequest { groups: vec![String::new(); REQUEST_ELEMENTS_MAX + 1], ..Default::default() };
    let body = encode_to_bytes(&request, 5).unwrap();
    assert_eq!(decode_leading::<DescribeGroupsRequest>(&body, 5).err(), Some(WireError::TooManyElements));
}

#[test]
fn long_strings_count_as_elements_in_both_directions() {
    use crate::messages::describe_groups::DescribeGroupsRequest;

    let groups = vec!["x".repeat(10 * BYTES_PER_ELEMENT), "short".to_owned()];
    let request = DescribeGroupsRequest { groups, ..Default::default() };
    let body = encode_to_bytes(&request, 5).unwrap();
    for (limit, expected) in [(12, None), (11, Some(WireError::TooManyElements))] {
        let mut r = Reader::new(&body);
        r.limit_elements(limit);
        assert_eq!(DescribeGroupsRequest::decode(&mut r, 5).err(), expected);
        let mut w = Writer::new();
        w.limit_elements(limit);
        assert_eq!(request.encode(&mut w, 5).err(), expected);
    }
}

#[test]
fn unknown_tagged_fields_count_as_elements() {
    let fields = Bytes::from_static(&[3, 0, 0, 1, 0, 2, 0]);
    let mut r = Reader::new(&fields);
    r.set_form(Form::Compact);
    r.limit_elements(2);
    assert_eq!(r.skip_tagged(), Err(WireError::TooManyElements));
}
