// The control: the same loads on plain files, without a broker or a client.

package main

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"syscall"
	"time"
)

const (
	fileBytes = 128 << 20
	ringBytes = 32 << 20
	readBytes = 1 << 20
	pageBytes = 4096
)

func syncedWrite(file *os.File, data []byte, position int64) {
	must(file.WriteAt(data, position))
	check(syscall.Fdatasync(int(file.Fd())))
}

// Appends to new files, and syncs after each batch.
func writeFiles(directory string) (records int64) {
	data, began := randomBytes(*batch), time.Now()
	for number := 0; time.Since(began) < *length; number++ {
		file := must(os.Create(filepath.Join(directory, fmt.Sprintf("%06d", number))))
		check(syscall.Fallocate(int(file.Fd()), 0, 0, fileBytes))
		var end int64
		for ; end+int64(*batch) <= fileBytes && time.Since(began) < *length; end += int64(*batch) {
			syncedWrite(file, data, end)
		}
		check(file.Truncate(end))
		check(file.Close())
		records += end / int64(*size)
	}
	return records
}

func readFiles(directory string) int64 {
	buffer, began := make([]byte, readBytes), time.Now()
	var bytes int64
	for _, entry := range must(os.ReadDir(directory)) {
		if time.Since(began) > *length {
			break
		}
		file := must(os.Open(filepath.Join(directory, entry.Name())))
		// The wrappers hide the methods with which the copy would avoid the buffer.
		bytes += must(io.CopyBuffer(struct{ io.Writer }{io.Discard}, struct{ io.Reader }{file}, buffer))
		check(file.Close())
	}
	return bytes / int64(*size)
}

// Writes all due records with one sync. It overwrites whole pages of an existing file, which is the cheapest durable write.
func writeRing(directory string, result measures) (records int64) {
	file := must(os.OpenFile(filepath.Join(directory, "ring"), os.O_RDWR|os.O_CREATE, 0o600))
	data := randomBytes(ringBytes)
	if must(file.Stat()).Size() < ringBytes {
		// Page by page, or the kernel would write back larger units than are changed later.
		for position := 0; position < ringBytes; position += pageBytes {
			must(file.WriteAt(data[:pageBytes], int64(position)))
		}
		check(file.Sync())
	}
	var waits []time.Duration
	var position int
	for began := time.Now(); time.Since(began) < *length; {
		time.Sleep(time.Until(dueTime(began, len(waits))))
		due := min(int(time.Since(began).Seconds()*float64(*rate))+1-len(waits), ringBytes / *size)
		bytes := (due**size + pageBytes - 1) / pageBytes * pageBytes
		if position+bytes > ringBytes {
			position = 0
		}
		syncedWrite(file, data[:bytes], int64(position))
		position += bytes
		for range due {
			waits = append(waits, time.Since(dueTime(began, len(waits))))
		}
	}
	check(file.Close())
	result.addPercentiles("", waits)
	return int64(len(waits))
}

func runBare(result measures) int64 {
	directory := filepath.Join(*bare, *topic)
	switch {
	case *consume > 0:
		return readFiles(directory)
	case *rate > 0:
		return writeRing(directory, result)
	default:
		return writeFiles(directory)
	}
}
