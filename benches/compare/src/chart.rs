//! Draws rates against the number of data servers, as SVG. Rates are in links: the diagonal is the ceiling.

/// The colours of the lines, which readers with any common colour blindness can tell apart.
const COLOURS: [&str; 3] = ["#0072b2", "#d55e00", "#009e73"];
/// The edges of the plot, in pixels.
const LEFT: f64 = 64.0;
const RIGHT: f64 = 590.0;
const TOP: f64 = 56.0;
const BOTTOM: f64 = 344.0;

/// Each line is a name, and a rate for each of the ascending `counts`.
pub fn svg(title: &str, counts: &[usize], lines: &[(String, Vec<f64>)]) -> String {
    let most = *counts.last().unwrap() as f64;
    let x = |count: f64| (LEFT + (RIGHT - LEFT) * count / most).round();
    let y = |links: f64| (BOTTOM - (BOTTOM - TOP) * links / most).round();
    let text =
        |x: f64, y: f64, how: &str, words: &str| format!("<text x='{x}' y='{y}' {how}>{words}</text>\n");
    let path = |points: &str, how: &str| format!("<path d='M{points}' fill='none' {how}/>\n");
    let legend = |place: usize, how: &str, name: &str| {
        let y = TOP + 16.0 + 18.0 * place as f64;
        path(&format!("{},{y} h28", LEFT + 12.0), how) + &text(LEFT + 48.0, y + 4.0, "", name)
    };
    let mut svg = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='640' height='400' viewBox='0 0 640 400' role='img' \
         font-family='sans-serif' font-size='13' fill='#222'>\n\
         <title>{title}</title>\n<rect width='640' height='400' fill='#fff'/>\n"
    );
    let middle = "text-anchor='middle'";
    svg += &text(LEFT, 30.0, "font-size='16' font-weight='bold'", title);
    svg += &text(x(most / 2.0), BOTTOM + 42.0, middle, "data servers");
    let upright = format!("{middle} transform='rotate(-90)'");
    svg += &text(-y(most / 2.0), 22.0, &upright, "throughput, in links of one server");
    for links in (0..=4).map(|quarter| most * f64::from(quarter) / 4.0) {
        svg += &path(&format!("{LEFT},{} H{RIGHT}", y(links)), "stroke='#ddd'");
        svg += &text(LEFT - 8.0, y(links) + 4.0, "text-anchor='end'", &links.to_string());
    }
    for count in counts {
        svg += &text(x(*count as f64), BOTTOM + 20.0, middle, &count.to_string());
    }
    let dashed = "stroke='#777' stroke-dasharray='5 4'";
    svg += &(path(&format!("{LEFT},{BOTTOM} {RIGHT},{TOP}"), dashed) + &legend(0, dashed, "all links full"));
    for (place, ((name, rates), colour)) in lines.iter().zip(COLOURS).enumerate() {
        let mut points = Vec::new();
        let how = format!("stroke='{colour}' stroke-width='2.5'");
        for (at, (count, rate)) in counts.iter().zip(rates).enumerate() {
            let x = x(*count as f64);
            let y = y(*rate);
            let is_highest = lines.iter().all(|(_, others)| others[at] <= *rate);
            points.push(format!("{x},{y}"));
            svg += &format!("<circle cx='{x}' cy='{y}' r='4' fill='{colour}'/>\n");
            // A white edge keeps the figure legible where it crosses a line.
            let figure =
                format!("{middle} fill='{colour}' stroke='#fff' stroke-width='4' paint-order='stroke'");
            svg += &text(x, y + if is_highest { -10.0 } else { 19.0 }, &figure, &format!("{rate:.1}"));
        }
        svg += &(path(&points.join(" "), &how) + &legend(place + 1, &how, name));
    }
    svg + "</svg>\n"
}

#[test]
fn a_rate_at_the_ceiling_lies_on_the_diagonal() {
    let svg = svg("title", &[6, 12], &[("name".into(), vec![6.0, 3.0])]);
    assert!(svg.contains("'M64,344 590,56'") && svg.contains("'M327,200 590,272'"), "{svg}");
}
