//! Exact decimal numbers, and an encoding whose bytes sort like them.

use std::cmp::Ordering;
use std::fmt;
use std::io::Write;
use std::str::FromStr;

use quorate_protocol::types::excerpt;

use crate::Error;

/// Maximum number of significant digits.
const DIGITS_MAX: u8 = 38;
/// The powers of ten that the first digit may have.
const MAGNITUDE_MIN: i16 = -130;
const MAGNITUDE_MAX: i16 = 125;
/// An upper bound on the zeros between the digits of a number and its decimal point.
const ZEROS_MAX: usize = MAGNITUDE_MIN.unsigned_abs() as usize;

/// The first byte of an encoded number.
const CLASS_NEGATIVE: u8 = 1;
const CLASS_ZERO: u8 = 2;
const CLASS_POSITIVE: u8 = 3;

/// An exact decimal number: zero, or up to 38 digits with an absolute value from 1e-130 to below 1e126.
///
/// The value is `coefficient * 10^exponent`. The coefficient has no trailing zeros, and zero has neither a sign nor an
/// exponent, so equal numbers have equal fields.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Number {
    is_negative: bool,
    coefficient: u128,
    exponent: i16,
}

impl Number {
    /// The number 0.
    pub const ZERO: Self = Self { is_negative: false, coefficient: 0, exponent: 0 };

    /// Returns the exact sum. Fails if it is out of range or has too many digits; nothing is ever rounded.
    pub fn checked_add(self, other: Self) -> Result<Self, Error> {
        if self == Self::ZERO || other == Self::ZERO {
            return Ok(if self == Self::ZERO { other } else { self });
        }
        let (coarse, fine) = if self.exponent >= other.exponent { (self, other) } else { (other, self) };
        // Only different exponents can overflow a `u128`. The result then keeps the last digit of `fine`, which is not
        // zero, so it really has more than 38 digits.
        let aligned = 10_u128
            .checked_pow(coarse.exponent.abs_diff(fine.exponent).into())
            .and_then(|scale| scale.checked_mul(coarse.coefficient))
            .ok_or_else(too_many_digits)?;
        let coefficient = match coarse.is_negative == fine.is_negative {
            true => aligned.checked_add(fine.coefficient).ok_or_else(too_many_digits)?,
            false => aligned.abs_diff(fine.coefficient),
        };
        let is_negative = if aligned > fine.coefficient { coarse.is_negative } else { fine.is_negative };
        Self { is_negative, coefficient, exponent: fine.exponent }.normalize()
    }

    /// Returns the exact difference, like [`Self::checked_add`].
    pub fn checked_sub(self, other: Self) -> Result<Self, Error> {
        self.checked_add(Self { is_negative: !other.is_negative && other != Self::ZERO, ..other })
    }

    /// Returns the size by AWS's formula: one byte, one for a minus sign, and one for every two significant digits on
    /// each side of the decimal point.
    pub(super) fn size(self) -> usize {
        let digits = self.digit_count();
        let fraction = (-self.exponent).clamp(0, digits).unsigned_abs();
        let integer = digits.unsigned_abs() - fraction;
        1 + usize::from(self.is_negative) + usize::from(integer.div_ceil(2) + fraction.div_ceil(2))
    }

    /// Returns an upper bound on the length of the decimal form.
    pub(super) fn text_size(self) -> usize {
        "-0.".len() + usize::from(self.digit_count().unsigned_abs() + self.exponent.unsigned_abs())
    }

    /// Appends the encoding: the class and, unless the number is zero, its magnitude, each pair of digits plus 1, and a
    /// zero byte. In a negative number, all bytes after the class are complemented.
    pub(crate) fn encode(self, output: &mut Vec<u8>) {
        if self == Self::ZERO {
            return output.push(CLASS_ZERO);
        }
        let (class, mask) = if self.is_negative { (CLASS_NEGATIVE, 0xff) } else { (CLASS_POSITIVE, 0) };
        let magnitude = u8::try_from(self.magnitude() - MAGNITUDE_MIN).expect("there are 256 magnitudes");
        output.extend([class, magnitude ^ mask]);
        let mut buffer = [0; DIGITS_MAX as usize];
        for pair in self.digits(&mut buffer).as_bytes().chunks(2) {
            let digit = |position: usize| pair.get(position).map_or(0, |digit| digit - b'0');
            output.push((digit(0) * 10 + digit(1) + 1) ^ mask);
        }
        output.push(mask);
    }

    /// Removes a number from the start of `input`. Accepts only what [`Self::encode`] writes.
    pub(crate) fn decode(input: &mut &[u8]) -> Option<Self> {
        let (is_negative, mask) = match *input.split_off_first()? {
            CLASS_ZERO => return Some(Self::ZERO),
            CLASS_NEGATIVE => (true, 0xff),
            CLASS_POSITIVE => (false, 0),
            _ => return None,
        };
        let magnitude = i16::from(input.split_off_first()? ^ mask) + MAGNITUDE_MIN;
        let mut number = Self { is_negative, coefficient: 0, exponent: magnitude + 1 };
        let mut last_pair = 0;
        while let Some(pair) = (input.split_off_first()? ^ mask).checked_sub(1) {
            if pair > 99 || (number.coefficient == 0 && pair < 10) {
                return None;
            }
            number.coefficient = number.coefficient.checked_mul(100)?.checked_add(pair.into())?;
            number.exponent -= 2;
            last_pair = pair;
        }
        if last_pair == 0 { None } else { number.normalize().ok() }
    }

    /// Removes the trailing zeros of the coefficient, and checks the limits.
    fn normalize(mut self) -> Result<Self, Error> {
        if self.coefficient == 0 {
            return Ok(Self::ZERO);
        }
        while self.coefficient.is_multiple_of(10) {
            self.coefficient /= 10;
            self.exponent += 1;
        }
        if self.digit_count() > DIGITS_MAX.into() {
            return Err(too_many_digits());
        }
        check_magnitude(self.magnitude().into())?;
        Ok(self)
    }

    fn digit_count(self) -> i16 {
        let count = self.coefficient.checked_ilog10().map_or(0, |log| log + 1);
        i16::try_from(count).expect("a u128 has at most 39 digits")
    }

    /// Returns the power of ten of the first digit.
    fn magnitude(self) -> i16 {
        self.exponent + self.digit_count() - 1
    }

    /// Writes the digits of the coefficient into `buffer`, and returns them.
    fn digits(self, buffer: &mut [u8; DIGITS_MAX as usize]) -> &str {
        let mut free = buffer.as_mut_slice();
        write!(free, "{}", self.coefficient).expect("a coefficient has at most 38 digits");
        let length = usize::from(DIGITS_MAX) - free.len();
        str::from_utf8(&buffer[..length]).expect("digits are ASCII")
    }

    /// Returns a key that orders numbers by their absolute value.
    fn absolute_order(self) -> Option<(i16, u128)> {
        let padding = self.digit_count().abs_diff(DIGITS_MAX.into());
        (self != Self::ZERO).then(|| (self.magnitude(), self.coefficient * 10_u128.pow(padding.into())))
    }
}

fn too_many_digits() -> Error {
    Error::validation("Attempting to store more than 38 significant digits in a Number")
}

fn check_magnitude(magnitude: i64) -> Result<(), Error> {
    let (fault, relation) = match magnitude {
        _ if magnitude > MAGNITUDE_MAX.into() => ("overflow", "larger"),
        _ if magnitude < MAGNITUDE_MIN.into() => ("underflow", "smaller"),
        _ => return Ok(()),
    };
    Err(Error::validation(format!(
        "Number {fault}. Attempting to store a number with magnitude {relation} than supported range"
    )))
}

impl FromStr for Number {
    type Err = Error;

    /// Parses an optional sign, digits with at most one point, and an optional exponent. The time is linear in the
    /// length of `text`, whatever the exponent is.
    fn from_str(text: &str) -> Result<Self, Error> {
        let invalid =
            || Error::validation(format!("The parameter cannot be converted to a numeric value: {}", excerpt(text)));
        let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
        let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
        let exponent = exponent.parse::<i64>().map_err(|_| invalid())?;
        let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let digits = integer.bytes().chain(fraction.bytes());
        if digits.clone().next().is_none() || !digits.clone().all(|digit| digit.is_ascii_digit()) {
            return Err(invalid());
        }
        let to_i64 = |count: usize| i64::try_from(count).map_err(|_| invalid());
        let exponent = exponent.saturating_sub(to_i64(fraction.len())?);
        let Some(leading_zeros) = digits.clone().position(|digit| digit != b'0') else {
            return Ok(Self::ZERO);
        };
        let trailing_zeros = digits.clone().rev().take_while(|digit| *digit == b'0').count();
        let count = integer.len() + fraction.len() - leading_zeros - trailing_zeros;
        if count > DIGITS_MAX.into() {
            return Err(too_many_digits());
        }
        let exponent = exponent.saturating_add(to_i64(trailing_zeros)?);
        check_magnitude(exponent.saturating_add(to_i64(count - 1)?))?;
        Ok(Self {
            is_negative: text.starts_with('-'),
            coefficient: digits
                .skip(leading_zeros)
                .take(count)
                .fold(0, |sum, digit| sum * 10 + u128::from(digit - b'0')),
            exponent: i16::try_from(exponent).expect("the magnitude is in range"),
        })
    }
}

impl fmt::Display for Number {
    /// Writes the number as AWS returns it: without an exponent, and without zeros that can be omitted.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = if self.is_negative { "-" } else { "" };
        let mut buffer = [0; DIGITS_MAX as usize];
        let digits = self.digits(&mut buffer);
        let shift = usize::from(self.exponent.unsigned_abs());
        // The padding of `write!` emits one character at a time.
        let zeros = |count| str::from_utf8(&[b'0'; ZEROS_MAX][..count]).expect("digits are ASCII");
        if self.exponent >= 0 {
            write!(f, "{sign}{digits}{}", zeros(shift))
        } else if shift >= digits.len() {
            write!(f, "{sign}0.{}{digits}", zeros(shift - digits.len()))
        } else {
            let (integer, fraction) = digits.split_at(digits.len() - shift);
            write!(f, "{sign}{integer}.{fraction}")
        }
    }
}

impl fmt::Debug for Number {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl From<u64> for Number {
    fn from(value: u64) -> Self {
        Self { coefficient: value.into(), ..Self::ZERO }.normalize().expect("a u64 has at most 20 digits")
    }
}

impl Ord for Number {
    fn cmp(&self, other: &Self) -> Ordering {
        other.is_negative.cmp(&self.is_negative).then_with(|| {
            let order = match self.exponent == other.exponent {
                true => self.coefficient.cmp(&other.coefficient),
                false => self.absolute_order().cmp(&other.absolute_order()),
            };
            if self.is_negative { order.reverse() } else { order }
        })
    }
}

impl PartialOrd for Number {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
