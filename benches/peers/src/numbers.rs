//! Formats numbers for the page and its charts.

/// Microseconds as milliseconds.
pub fn ms(us: f64) -> String {
    rounded(us / 1000.0)
}

/// Formats a number with three significant digits, which is more than two runs agree on.
pub fn rounded(number: f64) -> String {
    if number >= 100.0 {
        let unit = 10_f64.powf(number.log10().floor() - 2.0);
        grouped((number / unit).round() * unit)
    } else if number >= 10.0 {
        format!("{number:.1}")
    } else if number >= 0.1 {
        format!("{number:.2}")
    } else {
        format!("{number:.3}")
    }
}

/// Formats a number with thousands separators.
pub fn grouped(number: f64) -> String {
    let digits = format!("{number:.0}");
    let mut text = String::new();
    for (place, digit) in digits.chars().enumerate() {
        if place > 0 && (digits.len() - place).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_readable() {
        assert_eq!(grouped(38_412.4), "38,412");
        assert_eq!(rounded(38_462.4), "38,500");
        assert_eq!(grouped(640.0), "640");
        assert_eq!(ms(1_234.0), "1.23");
        assert_eq!(ms(152_340.0), "152");
    }
}
