document.addEventListener("DOMContentLoaded", () => {
  // The navigation is longer than the screen, so show the part that has this page.
  const navigation = document.querySelector(".sidebar-scroll");
  const current = navigation.querySelector(".current-page");
  if (current) {
    const top = current.getBoundingClientRect().top - navigation.getBoundingClientRect().top;
    navigation.scrollTo({ top: top - navigation.clientHeight / 2, behavior: "instant" });
  }

  // A gap within a line marks a table or a diagram, unless it precedes a comment or a sentence.
  for (const block of document.querySelectorAll(".highlight pre")) {
    const aligned = block.textContent.split("\n").filter((line) => /[^\s.] {2,}[^\s#]/.test(line));
    block.style.minWidth = `${Math.max(0, ...aligned.map((line) => line.length + 1))}ch`;
  }

  // On a phone, manual.css stacks the cells of a row, and names each by the heading of its column.
  for (const table of document.querySelectorAll("table.docutils")) {
    const headings = [...table.querySelectorAll("th")].map((cell) => cell.textContent.trim());
    if (headings.length < 3) continue;
    table.classList.add("stacked");
    for (const cell of table.querySelectorAll("td")) {
      if (headings[cell.cellIndex]) cell.dataset.heading = headings[cell.cellIndex];
    }
  }
});
