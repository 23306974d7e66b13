// The optional behavior of all pages: the theme toggle, the search shortcut and the periodic refresh.
"use strict";

(() => {
  const REFRESH_INTERVAL_MS = 10_000;
  const LIVE_INTERVAL_MS = 2_000;
  const REFRESH_TIMEOUT_MS = 30_000;
  const root = document.documentElement;
  const systemIsDark = matchMedia("(prefers-color-scheme: dark)");

  // Browsers can deny access to the storage. A setting then lasts as long as the page.
  function load(key) {
    try {
      return localStorage.getItem(key);
    } catch {
      return null;
    }
  }

  function save(key, value) {
    try {
      value ? localStorage.setItem(key, value) : localStorage.removeItem(key);
    } catch {}
  }

  // This runs before the first paint, so that the page never appears in the wrong theme.
  root.classList.add("has-script");
  root.dataset.theme = load("sakia-theme") ?? "";

  function setUpTheme(button) {
    const system = () => (systemIsDark.matches ? "dark" : "light");
    const other = () => ((root.dataset.theme || system()) === "dark" ? "light" : "dark");
    const label = () => (button.textContent = other() === "dark" ? "Dark theme" : "Light theme");
    button.addEventListener("click", () => {
      // A return to the theme of the system follows the system again.
      root.dataset.theme = other() === system() ? "" : other();
      save("sakia-theme", root.dataset.theme);
      label();
    });
    systemIsDark.addEventListener("change", label);
    label();
  }

  // Returns whether replacing the content would take focus, a selection or input away from the user.
  function isInUse(main) {
    const isEdited = (field) =>
      field.options
        ? field.selectedIndex !== Math.max(0, [...field.options].findIndex((option) => option.defaultSelected))
        : field.value !== field.defaultValue || field.checked !== field.defaultChecked;
    return (
      (document.activeElement !== main && main.querySelector(":focus-visible, :active") !== null) ||
      main.querySelector("details[open], [data-hold-refresh]:hover") !== null ||
      !getSelection().isCollapsed ||
      [...main.querySelectorAll("input, select")].some(isEdited)
    );
  }

  function replaceContent(main, fresh) {
    const scrolled = [...main.querySelectorAll(".table")].map((table) => table.scrollLeft);
    main.replaceChildren(...fresh.childNodes);
    main.querySelectorAll(".table").forEach((table, index) => (table.scrollLeft = scrolled[index] ?? 0));
  }

  function setUpRefresh(main, button, status) {
    let isPaused = load("sakia-paused") !== null;
    let isLoading = false;
    let updatedAt = new Date();

    function show(state, className = "") {
      const time = `${updatedAt.toISOString().slice(11, 19)} UTC`;
      status.textContent = state ? `${state} · last updated ${time}` : `Updated ${time}`;
      status.className = className;
      button.textContent = isPaused ? "Resume" : "Pause";
    }

    async function update() {
      const response = await fetch(location.href, { signal: AbortSignal.timeout(REFRESH_TIMEOUT_MS) });
      if (response.redirected) return location.reload();
      const page = new DOMParser().parseFromString(await response.text(), "text/html");
      const fresh = page.querySelector("main");
      if (!fresh) return show(`Update failed with status ${response.status}`, "text-error");
      if (isPaused || isInUse(main)) return;
      replaceContent(main, fresh);
      document.querySelector(".identity").replaceWith(page.querySelector(".identity"));
      document.title = page.title;
      updatedAt = new Date();
      show();
    }

    async function refresh() {
      if (isPaused) return show("Paused");
      if (isLoading || document.hidden) return;
      if (isInUse(main)) return show("Paused while in use");
      isLoading = true;
      await update().catch(() => show("The console is not responding", "text-error"));
      isLoading = false;
    }

    button.addEventListener("click", () => {
      isPaused = !isPaused;
      save("sakia-paused", isPaused ? "true" : "");
      show();
      refresh();
    });
    document.addEventListener("visibilitychange", refresh);
    setInterval(refresh, main.querySelector("[data-live]") ? LIVE_INTERVAL_MS : REFRESH_INTERVAL_MS);
    show(isPaused ? "Paused" : "");
  }

  document.addEventListener("keydown", (event) => {
    const search = document.querySelector("input[type=search]");
    const isTyping = event.target.matches("input:not([type=checkbox]), select, textarea");
    if (event.key === "/" && search && !isTyping && !event.ctrlKey && !event.metaKey && !event.altKey) {
      event.preventDefault();
      search.focus();
      search.select();
    }
  });

  document.addEventListener("DOMContentLoaded", () => {
    const byId = (id) => document.getElementById(id);
    setUpTheme(byId("theme-toggle"));
    if (byId("refresh-toggle")) setUpRefresh(byId("main"), byId("refresh-toggle"), byId("refresh-status"));
  });
})();
