// Draws the frames of quorate.player.frames. `Stage` draws one frame, and `mount` adds controls for a recording.
//
// This is a classic script with its own words and no imports, because it also runs in the documentation and in a single
// HTML file that is opened from disk. It knows nothing about any protocol.

globalThis.QuoratePlayer = (() => {
  // biome-ignore lint/suspicious/noRedundantUseStrict: This is not a module.
  "use strict";

  const WORDS = {
    back: { en: "Step back", zh: "后退一步" },
    clock: { en: "clock", zh: "时钟" },
    committed: { en: "committed", zh: "已提交" },
    counts: { en: "Votes and progress", zh: "计票与进度" },
    crashed: { en: "crashed", zh: "已崩溃" },
    durable: { en: "durable", zh: "已持久化" },
    granted: { en: "granted", zh: "同意" },
    heartbeat: { en: "heartbeat", zh: "心跳" },
    lamport: { en: "clock = Lamport clock", zh: "时钟 = Lamport 逻辑时钟" },
    logEmpty: { en: "no data yet", zh: "暂无数据" },
    logs: { en: "State and log", zh: "状态与日志" },
    match: { en: "match index", zh: "匹配索引 match" },
    needed: { en: "needs", zh: "需要" },
    next: { en: "next index", zh: "下一索引 next" },
    noCounts: { en: "No node is counting votes.", zh: "目前没有节点在计票。" },
    partitioned: { en: "partitioned", zh: "已分区" },
    pause: { en: "Pause", zh: "暂停" },
    play: { en: "Play", zh: "播放" },
    position: { en: "Position in the run", zh: "运行进度" },
    reads: { en: "Reads, newest first", zh: "读取（最新的在前）" },
    rejection: { en: "rejection", zh: "拒绝" },
    report: { en: "Checker's report", zh: "检查器的报告" },
    request: { en: "request", zh: "请求" },
    response: { en: "response", zh: "响应" },
    rewind: { en: "Rewind", zh: "回到开头" },
    speed: { en: "Speed", zh: "速度" },
    state: { en: "State", zh: "状态" },
    step: { en: "Step", zh: "单步" },
    terms: { en: "color = term, ballot or epoch", zh: "颜色 = 任期、提案编号或 epoch" },
    timer: { en: "timer", zh: "计时器" },
    transcript: { en: "Transcript", zh: "解说记录" },
    uncounted: { en: "not counted", zh: "未计入" },
    violation: { en: "Violation", zh: "违反保证" },
    volatile: { en: "in memory", zh: "仅在内存" },
  };
  const ICONS = {
    rewind: "M1 3h2v10H1zM9 3v10L3 8zM15 3v10L9 8z",
    back: "M3 3h2v10H3zM13 3v10L5 8z",
    play: "M4 2v12l10-6z",
    pause: "M3 2h4v12H3zM9 2h4v12H9z",
    step: "M11 3h2v10h-2zM3 3v10l8-5z",
  };
  const ARROW = "M1.5 1.5 15 8 1.5 14.5 4.5 8z";
  const MESSAGE_SHAPES = {
    request: ARROW,
    response: ARROW,
    rejection: "M3 3l10 10M13 3 3 13",
    heartbeat: "M4 8a4 4 0 1 0 8 0a4 4 0 1 0-8 0",
  };
  const SPEEDS = [0.25, 0.5, 1, 2, 4, 8];
  const STEP_MS = 1200;
  const HEARTBEAT_STEP_MS = 110;
  const MOVE_MS = 600;
  const MAX_RING_NODES = 7;
  const TERM_COLORS = 7;
  const reducedMotion = matchMedia("(prefers-reduced-motion: reduce)");

  /** Return a `Text | str` in one language. */
  const translate = (text, language) => (typeof text === "string" ? text : (text?.[language] ?? text?.en ?? ""));

  function make(tag, className, ...children) {
    const element = document.createElement(tag);
    element.className = className;
    element.append(...children.flat().filter(Boolean));
    return element;
  }

  function draw(tag, attributes, ...children) {
    const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
    for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
    element.append(...children);
    return element;
  }

  /** Leave unchanged text alone, so that it stays selected and a screen reader does not repeat it. */
  function setText(element, text) {
    if (element.textContent !== text) element.textContent = text;
  }

  const describe = (element, text) => Object.assign(element, { title: text, ariaLabel: text });
  const icon = (path, className = "") =>
    draw(
      "svg",
      { class: `qp-icon ${className}`, viewBox: "0 0 16 16", "aria-hidden": true },
      draw("path", { d: path }),
    );
  const messageIcon = (kind) => icon(MESSAGE_SHAPES[kind], `qp-${kind}`);
  const part = (role, className, ...children) => Object.assign(make("div", className, ...children), { role });
  const formatTime = (ms) => `${Math.round(ms).toLocaleString("en")} ms`;
  const appearance = ({ is_up, state }) => (is_up ? `qp-${state.emphasis} ${termColor(state.term)}` : "qp-crashed");
  /** Return a name that says more than the node's number, or "". */
  const ownName = ({ name }) => (/^node-\d+$/.test(name) ? "" : name);
  /** Shorten "node-3" to "3", and "client-3" to "C3". */
  const initials = (node) => ownName(node).charAt(0).toUpperCase() + (/\d{1,2}$/.exec(node.name)?.[0] ?? "");
  const badge = (node) => make("span", `qp-badge ${appearance(node)}`, initials(node));

  /** Return the class that colors a text such as "3", "term 3" or "ballot 2.1". Ballots of one round all differ. */
  function termColor(term) {
    const [, round, node = 0] = /^(?:\w+ )?([1-9]\d*)(?:\.(\d+))?$/.exec(translate(term, "en")) ?? [];
    return round ? `qp-term-${(Number(round) + 2 * Number(node)) % TERM_COLORS}` : "";
  }

  /** Draw a `ContentView`: the class of a message and its fields. */
  function drawContent({ name, fields }) {
    const rows = Object.entries(fields).flatMap(([field, value]) => [make("dt", "", field), make("dd", "", value)]);
    return make("div", "qp-content", make("b", "", name), make("dl", "", rows));
  }

  /** Open a popover below or above an element, within the window. */
  function showBeside(popover, anchor) {
    popover.style.left = "0"; // Its last position must not limit its width.
    popover.showPopover();
    const { left, top, bottom } = anchor.getBoundingClientRect();
    const { offsetWidth, clientHeight } = document.documentElement; // `clientWidth` includes an empty scrollbar gutter.
    const within = (start, room) => `${Math.max(8, Math.min(start, room - 8))}px`;
    popover.style.left = within(left, offsetWidth - popover.offsetWidth);
    popover.style.top = within(
      bottom + popover.offsetHeight + 14 < clientHeight ? bottom + 6 : top - popover.offsetHeight - 6,
      clientHeight - popover.offsetHeight,
    );
  }

  // --- Geometry, in pixels. Nothing is scaled, so text is as readable on a phone as on a laptop. ---

  const translation = ({ x, y }) => `${x.toFixed(1)}px ${y.toFixed(1)}px`;
  const boxAround = ({ x, y }, width, height = width) => ({ x: x - width / 2, y: y - height / 2, width, height });
  const overlaps = (a, b) => a.x < b.x + b.width && b.x < a.x + a.width && a.y < b.y + b.height && b.y < a.y + a.height;

  /** Return the center of each node, and the side and width of its label, which faces away from the messages. */
  function arrange(nodes, width, height) {
    const count = nodes.length;
    const isCrowded = count > MAX_RING_NODES;
    const hasSideLabels = isCrowded || width >= 440;
    const rows = Math.ceil(count / 2);
    const points = Array.from({ length: count }, (_, index) => {
      if (isCrowded) {
        // Two arcs with evenly spaced rows leave room for every label.
        const y = (2 * (index % rows) + 1) / rows - 1;
        return [(index < rows ? -1 : 1) * Math.sqrt(1 - y * y), y];
      }
      const angle = (2 * Math.PI * (index - (count % 2 ? 0 : 0.5))) / count;
      return [Math.sin(angle), -Math.cos(angle)];
    });
    const [xs, ys] = [0, 1].map((axis) => points.map((point) => point[axis]));
    const scale = (values, index, length, margin) => {
      const [low, high] = [Math.min(...values), Math.max(...values)];
      return high - low < 0.01 ? length / 2 : margin + ((values[index] - low) / (high - low)) * (length - 2 * margin);
    };
    const marginX = hasSideLabels ? Math.max(Math.min(132, width * 0.3), (width - 1.4 * height) / 2) : 50;
    const nameHeight = nodes.some(ownName) ? 15 : 0;
    return points.map((_, index) => {
      const [x, y] = [
        scale(xs, index, width, marginX),
        scale(ys, index, height, nameHeight + (hasSideLabels ? 34 : 76)),
      ];
      if (!hasSideLabels) return { x, y, side: ys[index] < 0.01 ? "above" : "below", room: 100 };
      const side = Math.abs(xs[index]) < 0.01 ? "top" : xs[index] < 0 ? "left" : "right";
      return { x, y, side, room: Math.min(x, width - x, 200) - (isCrowded ? 25 : 32) };
    });
  }

  /** Like `arrange`, for the three large nodes of a story, whose labels include their logs. */
  function arrangeTriangle(width, height) {
    const margin = Math.max(79, Math.min(width, height) * 0.28);
    const spread = Math.min(width * 0.25, height * 0.42);
    const rise = Math.min(height / 2 - margin, spread);
    return [0, 1, -1].map((column) => ({
      x: width / 2 + column * spread,
      y: height / 2 + (column ? rise : -rise),
      side: column ? "below" : "above",
      room: 2 * spread,
    }));
  }

  /** Return the position of a message. Each direction has its own lane, and a broadcast starts spread out. */
  function pointOnLink(from, to, progress, lane) {
    const length = Math.hypot(to.x - from.x, to.y - from.y);
    const angle = Math.atan2(to.y - from.y, to.x - from.x);
    const margin = Math.min(length * 0.42, 30 + length * 0.12);
    const along = length ? margin + progress * (length - 2 * margin) : 0;
    const across = (length ? 6 : 32) + 14 * lane;
    return {
      x: from.x + along * Math.cos(angle) - across * Math.sin(angle),
      y: from.y + along * Math.sin(angle) + across * Math.cos(angle),
      angle,
    };
  }

  /** Draws the nodes, messages, logs and sentence of a frame, and animates the change from the previous frame. */
  class Stage {
    #links = draw("svg", { class: "qp-links", "aria-hidden": true });
    #network = make("div", "qp-network", this.#links);
    #logs = Object.assign(make("div", "qp-logs"), { role: "table", tabIndex: 0 });
    #counts = Object.assign(part("table", "qp-counts"), { tabIndex: 0 });
    #caption = make("div", "qp-caption");
    #time = make("span", "qp-time");
    #sentence = make("span", "qp-sentence");
    #ending = make("div", "qp-ending");
    #story = make("div", "qp-story", this.#caption, make("div", "qp-step", this.#time, this.#sentence), this.#ending);
    #reads = part("list", "qp-reads");
    #legend = make("div", "qp-legend");
    #nodes = new Map();
    #messages = new Map();
    #drawnFrom = new Map();
    #longestTimeoutMs = 1;
    #options;
    #frame;
    #callout;
    #language;
    #size;

    /**
     * `onNode` and `onMessage` receive a clicked item and its element. `isSimple` draws only three nodes with their
     * logs, for a story. The other options leave out unused parts.
     */
    constructor(options) {
      this.#options = { hasLogs: true, hasDetails: true, hasTimers: true, ...options };
      const hasTable = this.#options.hasLogs || this.#options.hasDetails;
      this.element = make(
        "div",
        `qp-stage ${hasTable ? "qp-with-table" : ""} ${options.hasCounts ? "qp-with-counts" : ""}`,
        this.#network,
        !options.isSimple && [this.#story, this.#reads],
        hasTable && make("div", "qp-tables", this.#logs, this.#counts),
        !options.isSimple && this.#legend,
      );
      new ResizeObserver(() => {
        if (this.#frame && this.#size !== String([this.#network.clientWidth, this.#network.clientHeight]))
          this.#drawNetwork(0);
      }).observe(this.#network);
    }

    /** Draw a frame. `durationMs` is the time until the next frame, or 0 to draw without movement. */
    show(frame, { language, durationMs = 0, conclusion = "", isPlaying = false, callout = null }) {
      this.#frame = frame;
      this.#callout = callout;
      this.#language = language;
      this.#options.hasLogs ||= frame.nodes.some((node) => node.state.log.length > 0);
      this.#options.hasTerms ||= frame.nodes.some((node) => termColor(node.state.term));
      this.element.classList.toggle("qp-with-terms", this.#options.hasTerms);
      this.#story.ariaLive = isPlaying ? "off" : "polite";
      this.element.classList.toggle("qp-violated", Boolean(frame.violation));
      this.element.classList.toggle("qp-crowded", frame.nodes.length > MAX_RING_NODES);
      this.element.style.setProperty("--qp-count", frame.nodes.length);
      setText(this.#caption, this.#say(frame.caption));
      setText(this.#time, formatTime(frame.time_ms));
      setText(this.#sentence, this.#say(frame.sentence));
      this.#fill(this.#ending, [frame.violation, conclusion], () => this.#drawEnding(conclusion));
      this.#fill(this.#reads, frame.reads, () => this.#drawReads());
      this.#fill(this.#legend, this.#options, () => this.#drawLegend());
      const logs = this.#logs;
      const followsEnd = logs.scrollLeft + logs.clientWidth >= logs.scrollWidth - 4;
      const states = frame.nodes.map((node) => [node.name, node.is_up, node.state]);
      this.#fill(logs, states, () => this.#drawLogs());
      this.#fill(this.#counts, states, () => this.#drawCounts());
      if (followsEnd) logs.scrollLeft = logs.scrollWidth;
      this.#drawNetwork(reducedMotion.matches ? 0 : Math.min(durationMs, MOVE_MS));
    }

    #say = (text) => translate(text, this.#language);

    /** Rebuild an element's children if the data that they show has changed. */
    #fill(element, data, build) {
      const key = JSON.stringify([this.#language, data]);
      if (this.#drawnFrom.get(element) !== key) element.replaceChildren(...build().filter(Boolean));
      this.#drawnFrom.set(element, key);
    }

    #drawEnding(conclusion) {
      const { violation } = this.#frame;
      const report =
        violation?.report && make("div", "qp-report", [WORDS.report, violation.report].map(this.#say).join(": "));
      if (report) report.tabIndex = 0; // A long report scrolls.
      return [
        violation &&
          Object.assign(
            make(
              "div",
              "qp-violation",
              make("b", "", this.#say(WORDS.violation)),
              " ",
              this.#say(violation.explanation),
              report,
            ),
            { role: "alert" },
          ),
        conclusion && make("div", "qp-conclusion", this.#say(conclusion)),
      ];
    }

    #drawReads() {
      this.#reads.ariaLabel = this.#say(WORDS.reads);
      const drawRead = ({ state, title, status }) =>
        part("listitem", `qp-read qp-read-${state}`, make("b", "", this.#say(title)), " ", this.#say(status));
      return this.#frame.reads.map(drawRead).reverse();
    }

    #drawLegend() {
      const item = (sample, word) => make("span", "", sample, this.#say(WORDS[word]));
      const { hasLogs, hasTerms, hasTimers } = this.#options;
      return [
        make(
          "div",
          "",
          Object.keys(MESSAGE_SHAPES).map((kind) => item(messageIcon(kind), kind)),
          hasTimers && item(icon("M8 2a6 6 0 1 1-6 6", "qp-arc"), "timer"),
          item(null, "lamport"),
        ),
        hasLogs &&
          make(
            "div",
            "",
            ["volatile", "durable", "committed"].map((state) => item(make("span", `qp-entry qp-${state}`), state)),
            hasTerms && item(make("span", "qp-palette"), "terms"),
          ),
      ];
    }

    #drawLogs() {
      const { nodes } = this.#frame;
      const indexes = [...new Set(nodes.flatMap((node) => node.state.log.map((entry) => entry.index)))].sort(
        (a, b) => a - b,
      );
      const drawEntry = ({ label, term, state }) =>
        describe(
          part("cell", `qp-entry qp-${state} ${termColor(term)}`, make("b", "", label), term && make("span", "", term)),
          [label, term, this.#say(WORDS[state])].filter(Boolean).join(", "),
        );
      const drawRow = (node) => {
        const entries = new Map(node.state.log.map((entry) => [entry.index, drawEntry(entry)]));
        const detail = this.#say(node.state.detail);
        const heading = part(
          "rowheader",
          "qp-owner",
          badge(node),
          make("span", "qp-detail", [ownName(node), detail].filter(Boolean).join(": ")),
        );
        return part(
          "row",
          "qp-row",
          describe(heading, `${node.name} ${detail}`),
          indexes.map((index) => entries.get(index) ?? part("cell", "qp-gap")),
        );
      };
      const { hasLogs } = this.#options;
      const title = this.#say(hasLogs ? WORDS.logs : WORDS.state);
      this.#logs.ariaLabel = title;
      this.#logs.style.gridTemplateColumns = hasLogs
        ? `var(--qp-owner) ${"max-content ".repeat(indexes.length)} 1fr`
        : "minmax(0, 1fr)";
      return [
        part(
          "row",
          "qp-row",
          part("columnheader", "qp-owner", title),
          indexes.map((index) => part("columnheader", "qp-index", String(index))),
        ),
        ...nodes.map(drawRow),
      ];
    }

    /** Draw a row for each tally and for a leader's indexes, with a column for each node. */
    #drawCounts() {
      const { nodes } = this.#frame;
      const row = (owner, title, cellOf) =>
        part(
          "row",
          "qp-row",
          part("rowheader", "qp-owner", badge(owner), make("span", "qp-detail", title)),
          nodes.map(({ id }) => cellOf(id)),
        );
      const mark = (sign, word) => describe(part("cell", `qp-mark-${word}`, sign), this.#say(WORDS[word]));
      const tallyRow = (owner, { name, needed, granted, refused }) =>
        row(
          owner,
          [`${this.#say(name)}: `, make("b", "", String(granted.length)), ` (${this.#say(WORDS.needed)} ${needed})`],
          (id) => {
            if (granted.includes(id)) return mark("✓", "granted");
            return refused.includes(id) ? mark("✗", "rejection") : mark("·", "uncounted");
          },
        );
      const indexRow = (owner, name) =>
        row(owner, this.#say(WORDS[name]), (id) =>
          part(
            "cell",
            `qp-${name}`,
            String(owner.state.followers.find(({ node }) => node === id)?.[`${name}_index`] ?? "–"),
          ),
        );
      const rows = nodes.flatMap((node) => [
        ...node.state.tallies.map((tally) => tallyRow(node, tally)),
        ...(node.state.followers.length > 0 ? [indexRow(node, "next"), indexRow(node, "match")] : []),
      ]);
      this.#counts.ariaLabel = this.#say(WORDS.counts);
      return [
        part(
          "row",
          "qp-row",
          part("columnheader", "qp-owner", this.#counts.ariaLabel),
          nodes.map((node) => part("columnheader", "", badge(node))),
        ),
        ...rows,
        rows.length === 0 && part("row", "qp-row", part("cell", "qp-empty", this.#say(WORDS.noCounts))),
      ];
    }

    #drawNetwork(moveMs) {
      const { nodes } = this.#frame;
      const size = [this.#network.clientWidth, this.#network.clientHeight];
      this.#size = String(size);
      this.#network.style.setProperty("--qp-move", `${moveMs}ms`);
      const points = this.#options.isSimple ? arrangeTriangle(size[0], size[1]) : arrange(nodes, ...size);
      const places = new Map(points.map((place, index) => [nodes[index].id, place]));
      this.#longestTimeoutMs = Math.max(this.#longestTimeoutMs, ...nodes.map((node) => node.timeout_ms ?? 0));
      for (const [id, element] of this.#nodes) {
        if (places.has(id)) continue;
        element.remove();
        this.#nodes.delete(id);
      }
      for (const node of nodes) this.#drawNode(node, places.get(node.id));
      this.#drawLinks(places);
      this.#drawMessages(places, moveMs);
    }

    #drawLinks(places) {
      const { nodes, messages } = this.#frame;
      const busy = new Set(
        messages
          .filter((each) => each.kind !== "heartbeat")
          .flatMap((each) => [`${each.sender} ${each.receiver}`, `${each.receiver} ${each.sender}`]),
      );
      const line = (a, b) => {
        const [from, to] = [places.get(a.id), places.get(b.id)];
        const state = a.side !== b.side ? "qp-cut" : busy.has(`${a.id} ${b.id}`) ? "qp-busy" : "qp-idle";
        const link = draw("line", { x1: from.x, y1: from.y, x2: to.x, y2: to.y, class: state });
        if (!this.#options.isSimple || a.side === b.side) return [link];
        const cross = `M${(from.x + to.x) / 2 - 7} ${(from.y + to.y) / 2 - 7}l14 14m0-14-14 14`;
        return [link, draw("path", { d: cross, class: "qp-break" })];
      };
      this.#links.replaceChildren(...nodes.flatMap((a, index) => nodes.slice(index + 1).flatMap((b) => line(a, b))));
    }

    #drawNode(node, place) {
      const { onNode } = this.#options;
      if (!this.#nodes.has(node.id)) {
        const timer = draw(
          "svg",
          { class: "qp-timer", viewBox: "0 0 56 56" },
          draw("circle", { cx: 28, cy: 28, r: 26, pathLength: 1 }),
        );
        this.#nodes.set(
          node.id,
          this.#network.appendChild(
            make("div", "", timer, make(onNode ? "button" : "div", ""), make("div", ""), make("div", "qp-tally")),
          ),
        );
      }
      const element = this.#nodes.get(node.id);
      const [timer, disc, label, score] = element.children;
      element.className = `qp-node ${node.id === this.#frame.active_node ? "qp-active" : ""} ${node.side ? "qp-isolated" : ""}`;
      element.style.translate = translation(place);
      timer.style.strokeDashoffset = 1 - (node.timeout_ms ?? 0) / this.#longestTimeoutMs;

      const [role, term] = [node.is_up ? node.state.role : WORDS.crashed, node.state.term].map(this.#say);
      const heading = [role ? ownName(node) : node.name, role, term].filter(Boolean);
      if (this.#frame.nodes.length > MAX_RING_NODES) heading.push(heading.splice(1).join(", "));
      const lines = [...heading, `${this.#say(WORDS.clock)} ${node.clock}`];
      label.className = `qp-label qp-${place.side} ${appearance(node)}`;
      label.style.maxWidth = `${place.room}px`;
      label.replaceChildren(...lines.map((line) => make("div", "", line)));

      const timeout =
        typeof node.timeout_ms === "number" && `${this.#say(WORDS.timer)} ${Math.round(node.timeout_ms)} ms`;
      disc.className = `qp-disc ${appearance(node)}`;
      setText(disc, initials(node));
      describe(
        disc,
        [...new Set([node.name, ...lines, timeout, node.side && this.#say(WORDS.partitioned)])]
          .filter(Boolean)
          .join(", "),
      );
      if (!onNode) disc.role = "img";
      const [tally] = node.state.tallies;
      setText(score, tally && tally.granted.length < tally.needed ? `${tally.granted.length}/${tally.needed}` : "");
      label.title = disc.title;
      if (onNode) disc.onclick = () => onNode(node, disc);
      if (this.#options.isSimple) this.#simplifyNode(node, element, heading);
    }

    /** Label a node with its log instead of its clock, and add the callout if it points to this node. */
    #simplifyNode(node, element, heading) {
      const entry = ({ label, state }) =>
        Object.assign(make("span", `qp-entry qp-${state}`, label), { title: this.#say(WORDS[state]) });
      const log = make("div", "qp-log", node.state.log.map(entry));
      log.dataset.empty = this.#say(WORDS.logEmpty);
      element.querySelector(".qp-label").replaceChildren(make("div", "", heading.join(" · ")), log);
      const callout = element.querySelector(".qp-callout") ?? element.appendChild(make("div", "qp-callout"));
      setText(callout, this.#callout?.node === node.id ? this.#say(this.#callout.text) : "");
      callout.dataset.tone = this.#callout?.tone ?? "";
    }

    #drawMessages(places, moveMs) {
      const { onMessage, onNode } = this.#options;
      const previous = this.#messages;
      const area = this.#network.getBoundingClientRect();
      const nodeBoxes = [...this.#network.querySelectorAll(".qp-disc, .qp-label, .qp-callout")]
        .map((element) => element.getBoundingClientRect())
        .map(({ x, y, width, height }) => ({ x: x - area.x, y: y - area.y, width, height }));
      const taken = [...nodeBoxes];
      // A response leaves after the message that caused it has arrived.
      const delay = previous.has(this.#frame.delivered) ? moveMs / 2 : 0;
      this.#messages = new Map();
      for (const message of this.#frame.messages) {
        const [from, to] = [places.get(message.sender), places.get(message.receiver)];
        // A story keeps messages away from its large nodes and their callouts.
        const progress = this.#options.isSimple ? 0.35 + message.progress / 2 : message.progress;
        const lanes = [0, -1, 1, -2, 2, -3].map((lane) => pointOnLink(from, to, progress, lane));
        const avoiding = (boxes) => lanes.find((each) => !boxes.some((box) => overlaps(box, boxAround(each, 10))));
        const point = avoiding(taken) ?? avoiding(nodeBoxes) ?? lanes[0];
        taken.push(boxAround(point, 14));
        const element =
          previous.get(message.id)?.element ??
          make(onMessage ? "button" : "div", "qp-message", messageIcon(message.kind), make("span", "qp-tag"));
        element.style.translate = translation(point);
        element.firstChild.style.rotate = message.kind === "rejection" ? "" : `${point.angle}rad`;
        setText(element.lastChild, this.#say(message.label));
        describe(element, this.#say(message.label));
        // The laboratory has a list of the messages for the keyboard.
        if (onMessage)
          Object.assign(element, { tabIndex: onNode ? -1 : 0, onclick: () => onMessage(message, element) });
        else element.role = "img";
        if (!previous.delete(message.id)) {
          this.#network.append(element);
          if (moveMs)
            element.animate([{ translate: translation(from), opacity: 0, offset: 0 }], {
              delay,
              duration: moveMs - delay,
              fill: "backwards",
              easing: "ease-out",
            });
        }
        this.#messages.set(message.id, { message, element, point, to });
      }
      for (const [id, { element, to }] of previous) {
        element.inert = true;
        const end =
          id === this.#frame.delivered ? { translate: translation(to), opacity: 0.3 } : { scale: 1.8, opacity: 0 };
        if (moveMs)
          element.animate([end], { duration: moveMs * 0.6, easing: "ease-in", fill: "forwards" }).onfinish = () =>
            element.remove();
        else element.remove();
      }
      this.#placeTags(area, taken);
    }

    /** Put each message's label where it covers nothing. A label without such a place appears on hover. */
    #placeTags(area, taken) {
      const isFree = (box) =>
        box.x >= 0 &&
        box.y >= 0 &&
        box.x + box.width <= area.width &&
        box.y + box.height <= area.height &&
        !taken.some((each) => overlaps(each, box));
      const tags = [...this.#messages.values()].map((each) => ({ ...each, width: each.element.lastChild.offsetWidth }));
      for (const { message, element, point, width } of tags) {
        const [beside, shifted] = [width / 2 + 10, width / 2 - 8];
        const offsets = [
          [0, 19],
          [0, -19],
          [beside, 0],
          [-beside, 0],
          [shifted, 19],
          [-shifted, 19],
          [shifted, -19],
          [-shifted, -19],
        ];
        const boxes = offsets.map(([x, y]) => boxAround({ x: point.x + x, y: point.y + y }, width, 18));
        const free = message.kind !== "heartbeat" && boxes.find(isFree);
        const box = free || boxes[point.x < area.width / 2 ? 4 : 5];
        if (free) taken.push(free);
        element.lastChild.classList.toggle("qp-covered", !free);
        element.lastChild.style.translate = translation({ x: box.x - point.x, y: box.y - point.y });
      }
    }
  }

  /** Lists the explanations of all steps so far. A click on a step's time returns to that step. */
  class Transcript {
    #title = make("span", "");
    #toggle = make("button", "qp-toggle", icon(ICONS.play), this.#title);
    #list = Object.assign(make("div", "qp-lines"), { role: "list", tabIndex: 0 });
    #lines = [];
    #language;
    #seek;

    constructor({ seek, isOpen = false }) {
      this.#seek = seek;
      this.#toggle.onclick = () => this.#setOpen(this.#list.hidden);
      this.#setOpen(isOpen);
      this.element = make("div", "qp-transcript", this.#toggle, this.#list);
    }

    #setOpen(isOpen) {
      this.#toggle.ariaExpanded = String(isOpen);
      this.#list.hidden = !isOpen;
      this.#list.scrollTop = this.#list.scrollHeight;
    }

    /** Show a list of `TranscriptLine`. Only new lines are drawn, because a run can have thousands. */
    show(lines, language) {
      const list = this.#list;
      const followsEnd = list.scrollTop + list.clientHeight >= list.scrollHeight - 4;
      const isSame = (a, b) => a === b || JSON.stringify(a) === JSON.stringify(b);
      let kept = 0;
      while (language === this.#language && kept < lines.length && isSame(lines[kept], this.#lines[kept])) kept += 1;
      for (const item of [...list.children].slice(kept)) item.remove();
      this.#lines = lines;
      this.#language = language;
      list.append(...lines.slice(kept).map((line, index) => this.#drawLine(line, lines[kept + index - 1])));
      list.ariaLabel = translate(WORDS.transcript, language);
      setText(this.#title, list.ariaLabel);
      if (followsEnd) list.scrollTop = list.scrollHeight;
    }

    #drawLine({ at, time_ms, sentence, caption }, previous) {
      const say = (text) => translate(text, this.#language);
      return part(
        "listitem",
        "",
        say(caption) !== say(previous?.caption) && make("b", "", say(caption)),
        Object.assign(make("button", "", formatTime(time_ms)), { tabIndex: -1, onclick: () => this.#seek(at) }),
        make("span", "", say(sentence)),
      );
    }
  }

  /** Return whether a control needs a key. `isInUse` is false after a click on it, or once its value is chosen. */
  function needsKey(control, key, isInUse) {
    if (control.matches("input[type=number]")) return /^\d$/.test(key) || (isInUse && key.length > 1);
    if (control.matches("input:not([type=range], [type=checkbox])")) return true;
    if (!isInUse) return false;
    if (key === " ") return control.matches("button, select, [type=checkbox]");
    if (key === "Home" || key === "End") return control.matches("select, .qp-lines");
    return key.startsWith("Arrow") && control.matches(".qp-logs") && control.scrollWidth > control.clientWidth;
  }

  /** The buttons, slider and keys that move through a run. */
  class Controls {
    #buttons = {};
    #slider = Object.assign(make("input", "qp-slider"), { type: "range", min: 0 });
    #position = make("span", "qp-position");
    #speed = make(
      "select",
      "qp-speed",
      SPEEDS.map((speed) => new Option(`${speed}×`, String(speed), speed === 1, speed === 1)),
    );
    #keys;

    /** `play` also pauses. `seek` receives a position, which is `Infinity` for the end. */
    constructor({ play, step, back, seek }) {
      const rewind = () => seek(0);
      for (const [name, onclick] of Object.entries({ play, rewind, back, step })) {
        this.#buttons[name] = Object.assign(
          make("button", `qp-button qp-do-${name}`, icon(ICONS[name]), make("span", "")),
          { type: "button", onclick },
        );
      }
      const changeSpeed = (by) => () =>
        (this.#speed.value = SPEEDS[this.#speed.selectedIndex + by] ?? this.#speed.value);
      this.#keys = {
        " ": play,
        k: play,
        ArrowRight: step,
        ArrowLeft: back,
        Home: rewind,
        End: () => seek(Infinity),
        "+": changeSpeed(1),
        "=": changeSpeed(1),
        "-": changeSpeed(-1),
      };
      this.#slider.oninput = () => seek(this.#slider.valueAsNumber);
      this.element = make(
        "div",
        "qp-controls",
        Object.values(this.#buttons),
        make("div", "qp-track", this.#slider, this.#position, this.#speed),
      );
    }

    /** `isSeeking` leaves the slider where the reader has dragged it. */
    show({ language, at, length, canStep, isPlaying, isSeeking = false }) {
      for (const [name, button] of Object.entries(this.#buttons)) {
        const meaning = name === "play" && isPlaying ? "pause" : name;
        describe(button, translate(WORDS[meaning], language));
        setText(button.lastChild, name === "play" || name === "step" ? button.title : "");
        button.querySelector("path").setAttribute("d", ICONS[meaning]);
        // Unlike `disabled`, this keeps the keyboard focus on the button.
        button.ariaDisabled = name === "step" ? !canStep : name !== "play" && at === 0;
      }
      describe(this.#speed, translate(WORDS.speed, language));
      describe(this.#slider, translate(WORDS.position, language));
      if (!isSeeking) Object.assign(this.#slider, { max: length, value: at });
      setText(this.#position, `${at} / ${length}`);
    }

    /** Handle the keys that are pressed within `root`, unless the browser or the focused control needs them. */
    listen(root, { moreKeys = {}, isReady = () => true, onShortcut = () => {} } = {}) {
      const keys = { ...this.#keys, ...moreKeys };
      let isInUse = false;
      const track = (type, test) => root.addEventListener(type, (event) => (isInUse = test(event)), { capture: true });
      track("focusin", ({ target }) => target.matches(":focus-visible"));
      // A click that a key caused has no `detail`.
      track("click", ({ target, detail }) => target.matches("[type=number]") || (isInUse && detail === 0));
      track("input", () => true);
      track("change", () => false);
      root.addEventListener("keydown", (event) => {
        const { key, target } = event;
        if (event.ctrlKey || event.metaKey || event.altKey || event.isComposing || !isReady()) return;
        if (key === "Escape" && target.matches("input:not([type=range])")) target.blur();
        const handler = keys[key] ?? keys[key?.toLowerCase()];
        if (!handler || needsKey(target, key, isInUse)) return;
        event.preventDefault();
        const wasInUse = isInUse;
        onShortcut();
        isInUse = wasInUse; // Closing a menu moves the focus, but the reader has not chosen that control.
        handler();
      });
    }

    /**
     * Return how long to show a step, given each run's frames around it. A step that only moves heartbeats is short.
     */
    durationMs(before, after) {
      const states = (frames) =>
        JSON.stringify(frames.map((frame) => [frame.caption, frame.reads, frame.nodes.map((node) => node.state)]));
      const onlyIn = (a, b) => a.messages.filter(({ id }) => !b.messages.some((other) => other.id === id));
      const moved = after.flatMap((frame, run) => [...onlyIn(frame, before[run]), ...onlyIn(before[run], frame)]);
      const isHeartbeat =
        moved.length > 0 && moved.every((message) => message.kind === "heartbeat") && states(before) === states(after);
      return (isHeartbeat ? HEARTBEAT_STEP_MS : STEP_MS) / this.#speed.value;
    }
  }

  /** Replace the contents of an element with a player for a `Recording`. */
  function mount(element, recording, { language = "en" } = {}) {
    const { frames } = recording;
    const length = frames.length - 1;
    const anyNode = (test) => frames.some((frame) => frame.nodes.some(test));
    const stage = new Stage({
      hasLogs: anyNode((node) => node.state.log.length),
      hasDetails: anyNode((node) => node.state.detail),
      hasTimers: anyNode((node) => node.timeout_ms),
      hasCounts: anyNode((node) => node.state.tallies.length),
      hasTerms: anyNode((node) => termColor(node.state.term)),
      onMessage: frames.some((frame) => frame.messages.some((message) => message.content)) && inspect,
    });
    const inspector = Object.assign(make("div", "qp-inspector"), { popover: "auto", role: "group", tabIndex: -1 });
    const transcript = new Transcript({ seek: go });
    const lines = frames.map(({ time_ms, sentence, caption }, at) => ({ at, time_ms, sentence, caption }));
    const controls = new Controls({
      play: () => (timer ? go(at) : go(at < length ? at + 1 : 0, true)),
      step: () => go(at + 1),
      back: () => go(at - 1),
      seek: go,
    });
    const root = make(
      "div",
      "quorate-player qp-framed",
      make("div", "qp-title", translate(recording.title, language)),
      controls.element,
      stage.element,
      inspector,
      transcript.element,
    );
    let at = 0;
    let timer = null;

    function inspect({ sender, receiver, label, content }, anchor) {
      go(at);
      inspector.ariaLabel = `${sender} → ${receiver} · ${translate(label, language)}`;
      inspector.replaceChildren(inspector.ariaLabel, drawContent(content));
      showBeside(inspector, anchor);
      inspector.focus();
    }

    function go(position, keepsPlaying = false) {
      // A message or a line of the transcript may disappear, and the keys work only while the player has the focus.
      if (position !== at && root.querySelector(":is(.qp-message, .qp-inspector, .qp-lines button):focus"))
        root.focus({ preventScroll: true });
      inspector.hidePopover();
      const before = at;
      at = Math.max(0, Math.min(position, length));
      const isPlaying = keepsPlaying && at < length && root.isConnected;
      const durationMs = controls.durationMs([frames[before]], [frames[at]]);
      clearTimeout(timer);
      timer = isPlaying ? setTimeout(go, durationMs, at + 1, true) : null;
      controls.show({ language, at, length, canStep: at < length, isPlaying });
      transcript.show(lines.slice(0, at + 1), language);
      stage.show(frames[at], {
        language,
        isPlaying,
        durationMs: at === before + 1 ? durationMs : 0,
        conclusion: at === length ? recording.conclusion : "",
      });
    }

    Object.assign(root, {
      tabIndex: 0,
      role: "group",
      lang: language,
      ariaLabel: root.firstChild.textContent,
    });
    controls.listen(root);
    element.replaceChildren(root);
    go(0);
  }

  return { drawContent, mount, showBeside, translate, Controls, Stage, Transcript };
})();
